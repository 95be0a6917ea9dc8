"""What `start` says about a constructor's background work, and about arguments that have changed."""

import asyncio
from contextlib import closing
from typing import Any

import pytest

import rayraft
from rayraft.testing import Sandbox
from tests.machine.support import Journal


class WithTask(Journal):
    def __init__(self) -> None:
        with closing(asyncio.sleep(0)) as work:
            self.task = asyncio.create_task(work)


class Configured(Journal):
    def __init__(self, notes: Any, config: Any = None, rate: float = 0.1) -> None:
        self.notes = notes


def test_task_in_the_constructor_points_to_timers() -> None:
    with Sandbox() as sandbox, pytest.raises(rayraft.BadConfiguration, match=r"event loop.*rayraft\.after"):
        sandbox.start(WithTask)


def test_changed_arguments_are_refused_unless_allowed() -> None:
    with Sandbox() as sandbox:
        sandbox.start(Configured, args=([],)).note("changes the first argument")
        sandbox.start(Configured)
        sandbox.start(Configured, kwargs={"rate": 0.1, "notes": []})
        with pytest.raises(rayraft.BadConfiguration, match=r"\(changed: rate\).*allow_changed_args=True"):
            sandbox.start(Configured, args=([], None, 0.2))
        assert sandbox.start(Configured, args=([1],), allow_changed_args=True).all() == ["changes the first argument"]
