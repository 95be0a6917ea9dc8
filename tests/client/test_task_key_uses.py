"""A task never gets one key for two units of work, and may still retry a command."""

from collections import OrderedDict

import pytest

import rayraft
from rayraft.client import task_key_uses
from rayraft.testing import Sandbox

KEY = "0123456789abcdef" * 2


def task_key():
    task_key_uses.count_call(KEY)
    return KEY


@pytest.fixture
def sandbox(monkeypatch):
    monkeypatch.setattr(task_key_uses, "_attempts", OrderedDict())
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def count(sandbox):
    totals = sandbox.start(rayraft.KeyValue, name="totals")
    return lambda key: totals.options(idempotency_key=key).increment("rows")


@pytest.mark.parametrize("form", ["{}", "{}/rows", "7{}"])
def test_loop_that_makes_the_same_key_again_is_refused(count, form):
    count(form.format(task_key()))
    with pytest.raises(rayraft.BadCall, match="own suffix"):
        count(form.format(task_key()))


def test_keys_that_are_made_in_advance_are_refused(count):
    first, second = task_key(), task_key()
    count(first)
    with pytest.raises(rayraft.BadCall, match="own suffix"):
        count(second)


def test_suffixes_retries_and_new_attempts_are_accepted(count):
    for _ in range(2):
        task_key_uses.begin_attempt(KEY)
        for number in range(1, 4):
            key = f"{task_key()}/{number}"
            assert count(key) == count(key) == number


def test_each_group_may_get_the_key(sandbox, count):
    other = sandbox.start(rayraft.KeyValue, name="other")
    assert count(task_key()) == other.options(idempotency_key=task_key()).increment("rows") == 1
