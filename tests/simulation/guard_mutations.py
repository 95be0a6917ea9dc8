"""Planted bugs in waiting methods."""

from __future__ import annotations

from rayraft.lab.simulation import Feature
from rayraft.machine.guarded_calls import GuardedCalls
from rayraft.machine.wire.wait_polls import Roster
from tests.simulation.support import Patch, detected, edit_method, runs_with

guards = runs_with(Feature.GUARDS)


@detected(guards, "exactly once")
def a_command_ignores_its_guard(patch: Patch) -> None:
    """The replicas rely on the leader's wakeups, so a taker gets an item that does not exist."""
    edit_method(patch, GuardedCalls, "run_command", " if holds else NOT_READY", "")


@detected(guards, "liveness")
def waiters_are_not_listed_again_after_a_failover(patch: Patch) -> None:
    """The new leader never learns of the calls that waited at the old one."""
    edit_method(patch, Roster, "on_response", "dict.fromkeys(self._calls)", "{}")
