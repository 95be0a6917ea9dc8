"""Planted bugs that need a crash, an election or a truncation during a background sync."""

from rayraft.lab.simulation import Feature
from rayraft.raft.leader import LeaderRole
from rayraft.raft.raft import Raft
from rayraft.ray.process.loop import RaftLoop
from rayraft.replica.faults.disk_guard import DiskGuard
from rayraft.replica.log_sync import BackgroundSync
from rayraft.storage.log.rocks_store import SyncThread
from tests.lab.simulation.support import Patch, detected, edit_method, runs_with

slow_disks = runs_with(Feature.BACKGROUND_SYNC)


@detected(slow_disks, "durable before ack")
def a_duplicate_is_acknowledged_during_the_sync(patch: Patch) -> None:
    """A follower acknowledges a repeated append because it has nothing to write, but the first is not synced yet."""
    correct = "self._hold_acknowledgments(self._messages_after_persist)"
    written = "[m for m in self._messages_after_persist if getattr(m, 'index', None) == log.write_issued_index]"
    edit_method(patch, Raft, "ready", correct, f"{correct} + {written}")


@detected(slow_disks, "durable before ack")
def a_sync_covers_later_entries(patch: Patch) -> None:
    """Entries that arrived during a sync count as durable when it ends. A crash loses them."""
    edit_method(patch, Raft, "on_synced", "= log.write_issued_index", "= log.last")


@detected(slow_disks, "no unexpected error", first_seed=1)
def entries_are_applied_during_their_sync(patch: Patch) -> None:
    """A follower applies committed entries that a crash can still take from its own disk."""
    edit_method(patch, Raft, "defer_sync", "ready.committed[-1].index > self.log.durable_index", "False")


def a_sync_of_replaced_entries_counts(patch: Patch) -> None:
    """A sync ends after a new leader has replaced its entries, and their replacements count as durable."""
    wrong = "= max(log.write_issued_index, min(self.store.last_index(), log.last))"
    edit_method(patch, Raft, "on_synced", "= log.write_issued_index", wrong)


def held_acknowledgments_survive_a_new_term(patch: Patch) -> None:
    """A follower acknowledges entries to the old leader that it wrote only after it had entered a later term."""
    edit_method(patch, Raft, "become_follower", "self._held_acknowledgments.clear()", "pass")


@detected(slow_disks, "durable before ack")
def a_vote_is_synced_in_the_background(patch: Patch) -> None:
    """A node answers in a new term while that term and its vote are still being synced."""
    edit_method(patch, Raft, "ready", "may_defer_sync = False", "may_defer_sync = True")


@detected(slow_disks, "commit rule", first_seed=1)
def a_leader_commits_ahead_of_its_disk(patch: Patch) -> None:
    """A leader commits what only its followers have synced. After a crash, they take its disk for an old copy."""
    edit_method(patch, LeaderRole, "maybe_commit", "self._raft.has_deferred_syncs", "False")


def an_unsynced_position_is_announced(patch: Patch) -> None:
    """A node tells its peers about entries that it is still syncing. After a crash, they refuse its disk."""
    edit_method(patch, DiskGuard, "_durable_tail", "self._raft.syncing", "False")


def a_vote_does_not_wait_for_the_sync(patch: Patch) -> None:
    """The vote stays safe, but a node answers no leader and no candidate until its background sync has ended."""
    edit_method(patch, BackgroundSync, "poll", " and not raft.is_blocked_by_sync", "")


def the_sync_thread_wakes_nobody(patch: Patch) -> None:
    """Each commit waits for the next message or timer."""
    edit_method(patch, SyncThread, "_run", "self._on_done()", "pass")


def the_event_loop_does_not_ask_to_be_woken(patch: Patch) -> None:
    """Likewise, although the thread calls what it was given."""
    edit_method(patch, RaftLoop, "__init__", "wake=self._hub.wake,", "")
