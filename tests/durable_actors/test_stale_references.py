"""A transient attribute never goes on with an object that the stored state has replaced."""

import numpy as np
import pytest

import rayraft


class Optimizer:
    def __init__(self, parameters, settings):
        self.parameters = [*parameters]
        self.settings = settings

    def step(self):
        for parameter in self.parameters:
            parameter += self.settings["rate"]


@rayraft.durable(store="actors", transient=["optimizer"])
class Trainer:
    def __init__(self):
        self.settings = {"rate": 1.0}
        self.model = {"weights": np.zeros(4)}
        self.steps = []
        self.optimizer = Optimizer(self.model.values(), self.settings)

    def train(self):
        self.optimizer.step()
        return self.model["weights"][0]

    def note(self):
        self.steps.append(len(self.steps))
        return len(self.steps)


def test_optimizer_of_a_replaced_model_is_refused_and_the_remedy_works(fake, monkeypatch):
    fake.call(fake.start(Trainer).train)
    with pytest.raises(rayraft.BadConfiguration, match=r"self\.optimizer .* self\.model .*__rayraft_restored__"):
        fake.start(Trainer)

    def rebuild(self):
        self.optimizer = Optimizer(self.model.values(), self.settings)

    monkeypatch.setattr(Trainer, "__rayraft_restored__", rebuild, raising=False)
    assert fake.call(fake.start(Trainer).train) == 2.0


@rayraft.durable(store="actors", transient=["client", "callback"])
class Reporter:
    def __init__(self):
        self.settings = {"rate": 1.0}
        self.reports = []
        self.client = Optimizer([], self.settings)
        self.callback = self.report

    def report(self):
        self.reports.append(self.client.settings["rate"])
        return len(self.reports)


def test_shared_settings_that_have_not_changed_and_references_to_the_actor_are_accepted(fake):
    fake.call(fake.start(Reporter).report)
    assert fake.call(fake.start(Reporter).report) == 2


@rayraft.durable(store="actors", transient=["optimizer"])
class Unchanged:
    __init__ = Trainer.__init__
    note = Trainer.note
    train = Trainer.train


def test_optimizer_of_a_model_that_was_never_trained_does_not_train_a_copy(fake):
    fake.call(fake.start(Unchanged).note)
    assert fake.call(fake.start(Unchanged).train) == 1.0
