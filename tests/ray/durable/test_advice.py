"""What a durable actor says about a state that is slow to save, or that it cannot save."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
from ray._private.utils import Unbuffered

import rayraft
from rayraft.ray.durable import keeper


@rayraft.durable(store="actors")
class Groups:
    def __init__(self, output=None):
        self.bar = SimpleNamespace(output=output or sys.stderr)
        self.groups = [{"bar": self.bar}]

    def add(self):
        self.groups.append({"bar": self.bar})
        return len(self.groups)


def test_progress_bar_gets_the_standard_error_of_the_new_process(fake, monkeypatch):
    monkeypatch.setattr(sys, "stderr", Unbuffered(sys.__stderr__))
    fake.call(fake.start(Groups).add)
    monkeypatch.setattr(sys, "stderr", Unbuffered(sys.__stderr__))
    restarted = fake.start(Groups)
    assert fake.call(restarted.add) == 3
    assert restarted.groups[1]["bar"].output is sys.stderr


def test_error_says_which_attributes_its_decorator_would_reset(fake, tmp_path):
    with (
        open(tmp_path / "log", "w") as file,
        pytest.raises(rayraft.BadCall, match=r"reset all of self.bar, self.groups"),
    ):
        fake.start(Groups, file)


def test_slow_saves_are_reported_once_with_the_remedies(fake, monkeypatch, caplog):
    groups = fake.start(Groups)
    monkeypatch.setattr(keeper, "SLOW_SAVE_SECONDS", 0.0)
    for _ in range(4):
        fake.call(groups.add)
    assert caplog.text.count("save_every=SECONDS") == 1
