"""What a durable actor says about a state that is slow to save, or that it cannot save."""

import sys
import threading
from types import SimpleNamespace

import pytest
from ray._private.utils import Unbuffered

import rayraft
from rayraft.durable_actors import keeper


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


def test_error_offers_no_decorator_that_would_drop_the_data_around_a_file(fake, tmp_path):
    with open(tmp_path / "log", "w") as file, pytest.raises(rayraft.BadCall, match=r"rest of self\.groups") as caught:
        fake.start(Groups, file)
    assert "@rayraft.durable" not in str(caught.value)


def test_error_offers_a_decorator_for_a_list_of_threads(fake):
    @rayraft.durable(store="actors")
    class Pool:
        def __init__(self):
            self.threads = [threading.Thread(), threading.Thread()]

    with pytest.raises(rayraft.BadCall, match=r'(?s)may reset all of self\.threads.*transient=\["threads"\]'):
        fake.start(Pool)


def test_slow_saves_are_reported_once_with_the_remedies(fake, monkeypatch, caplog):
    groups = fake.start(Groups)
    monkeypatch.setattr(keeper, "SLOW_SAVE_SECONDS", 0.0)
    for _ in range(4):
        fake.call(groups.add)
    assert caplog.text.count("save_every=SECONDS") == 1
