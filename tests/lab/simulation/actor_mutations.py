"""Planted bugs in waiting methods, idempotency keys and streamed queries."""

from rayraft.lab.simulation import Feature
from rayraft.machine.api.services import Services
from rayraft.machine.guarded_calls import GuardedCalls
from rayraft.machine.idempotency import IdempotencyKeys
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.wait_polls import Roster
from tests.lab.simulation.support import Patch, detected, edit_method, runs_with

guards = runs_with(Feature.GUARDS)


@detected(guards, "exactly once")
def a_command_ignores_its_guard(patch: Patch) -> None:
    """The replicas rely on the leader's wakeups, so a taker gets an item that does not exist."""
    edit_method(patch, GuardedCalls, "run_command", " if holds else NOT_READY", "")


@detected(guards, "liveness")
def waiters_are_not_listed_again_after_a_failover(patch: Patch) -> None:
    """The new leader never learns of the calls that waited at the old one."""
    edit_method(patch, Roster, "on_response", "dict.fromkeys(self._calls)", "{}")


@detected(runs_with(Feature.KEYS), "snapshot")
def a_snapshot_omits_the_idempotency_keys(patch: Patch) -> None:
    """A node that loads it would apply a repeated command again."""
    edit_method(patch, Services, "wrap_for_snapshot", "self.idempotency_keys.dump()", 'b""')


@detected(runs_with(Feature.KEYS, Feature.SHARDS), "exactly once", first_seed=23)
def idempotency_keys_stay_behind_in_a_move(patch: Patch) -> None:
    """The row's new shard applies a repeated command again."""
    patch.setattr(IdempotencyKeys, "merge", lambda self, exported, now: None)


@detected(runs_with(Feature.STREAMED_QUERIES), "exactly once")
def commands_overtake_a_declined_query(patch: Patch) -> None:
    """The client sends them again, and its query sees them."""
    edit_method(patch, ObjectMachine, "_run", "break", "continue")


@detected(runs_with(Feature.STREAMED_QUERIES), "exactly once")
def streamed_queries_run_after_the_commands(patch: Patch) -> None:
    """A query sees its caller's later commands."""
    in_order = "self.decode_packet_calls(packet, is_applied=True)"
    edit_method(
        patch, ObjectMachine, "apply", in_order, f"sorted({in_order}, key=lambda call: call[0] == STREAMED_QUERY)"
    )
