"""Planted bugs that need a crash, an election or a truncation during a background sync."""

from __future__ import annotations

from dataclasses import replace

from rayraft.lab.simulation import Feature, Report, Simulation
from rayraft.lab.simulation.plan import AdminOperation, Fault
from rayraft.raft.leader import LeaderRole
from rayraft.raft.raft import Raft
from rayraft.replica.disk_guard import DiskGuard
from tests.simulation.support import Patch, edit_method, plans_with, planted, runs_with

slow_disks = runs_with(Feature.BACKGROUND_SYNC)


def elections_during_syncs(seed: int) -> Report:
    """Run with disks that are always syncing, and pauses after which a node finds a new term and new entries."""
    plan = replace(
        next(iter(plans_with(seed, Feature.BACKGROUND_SYNC, nodes=3))),
        election_timeout=0.3,
        heartbeat_interval=0.1,
        sync_latency=0.04,
        wake_latency=0.01,
        think_time=0.01,
        message_loss_probability=0.2,
        faults=(Fault.PAUSE, Fault.PAUSE, Fault.ALARM, Fault.CLOG),
        fault_interval=0.4,
        seconds_between_fault_bursts=0.0,
        median_message_delay=0.005,
        max_clock_drift=None,
        clients=5,
        witnesses=0,
        admin_operations=(),
    )
    return Simulation(plan).run()


def transfers_during_syncs(seed: int) -> Report:
    plan = replace(
        next(iter(plans_with(seed, Feature.BACKGROUND_SYNC, Feature.MEMBERSHIP, nodes=5))),
        admin_operations=(AdminOperation.TRANSFER,),
        admin_operation_interval=0.3,
        message_loss_probability=0.0,
        median_message_delay=0.002,
    )
    return Simulation(plan).run()


@planted(slow_disks, "durable before ack")
def a_duplicate_is_acknowledged_during_the_sync(patch: Patch) -> None:
    """A follower acknowledges a repeated append because it has nothing to write, but the first is not synced yet."""
    correct = "self._hold_acknowledgments(self._messages_after_persist)"
    written = "[m for m in self._messages_after_persist if getattr(m, 'index', None) == log.write_issued_index]"
    edit_method(patch, Raft, "ready", correct, f"{correct} + {written}")


@planted(slow_disks, "durable before ack")
def a_sync_covers_later_entries(patch: Patch) -> None:
    """Entries that arrived during a sync count as durable when it ends. A crash loses them."""
    edit_method(patch, Raft, "on_synced", "= log.write_issued_index", "= log.last")


@planted(elections_during_syncs, "durable before ack")
def a_sync_of_replaced_entries_counts(patch: Patch) -> None:
    """A sync ends after a new leader has replaced its entries, and their replacements count as durable."""
    wrong = "= max(log.write_issued_index, min(self.store.last_index(), log.last))"
    edit_method(patch, Raft, "on_synced", "= log.write_issued_index", wrong)


@planted(transfers_during_syncs)
def held_acknowledgments_survive_a_new_term(patch: Patch) -> None:
    """A follower acknowledges entries to the old leader that it wrote only after it had entered a later term."""
    edit_method(patch, Raft, "become_follower", "self._held_acknowledgments.clear()", "pass")


@planted(slow_disks, "durable before ack")
def a_vote_is_synced_in_the_background(patch: Patch) -> None:
    """A node answers in a new term while that term and its vote are still being synced."""
    edit_method(patch, Raft, "ready", "messages + messages_after, False", "messages + messages_after, True")


@planted(slow_disks)
def unsynced_entries_are_applied(patch: Patch) -> None:
    """A follower applies committed entries before it has synced them, so its state can be ahead of its log."""
    edit_method(patch, Raft, "_last_applicable_index", "log.durable_index if self.syncing else commit", "commit")


@planted(slow_disks, "commit rule")
def a_leader_commits_ahead_of_its_disk(patch: Patch) -> None:
    """A leader commits what only its followers have synced. After a crash, they take its disk for an old copy."""
    edit_method(patch, LeaderRole, "maybe_commit", "self._raft.has_deferred_syncs", "False")


@planted(runs_with(Feature.BACKGROUND_SYNC, Feature.WRONG_DISKS, having=lambda plan: Fault.CRASH in plan.faults))
def an_unsynced_position_is_announced(patch: Patch) -> None:
    """A node tells its peers about entries that it is still syncing. After a crash, they refuse its disk."""
    edit_method(patch, DiskGuard, "_durable_tail", "self._raft.syncing", "False")
