"""Planted bugs in the features beyond one Raft group, each with the runs and the invariant that must detect it."""

from typing import Any

from msgspec import structs

from rayraft.lab.simulation import backups, wrong_disks
from rayraft.lab.simulation.plan import Feature, Poison
from rayraft.machine.api.services import Services
from rayraft.machine.calls import load_call
from rayraft.machine.coordination.flows import Scheduling
from rayraft.machine.coordination.locks import LockState
from rayraft.machine.coordination.queues import QueueState
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.instance import Instance
from rayraft.machine.sharding.moves.index import MemoryIndex
from rayraft.machine.snapshots import Snapshots
from rayraft.machine.wire.requests import Consistency, encode_queries, pack_calls
from rayraft.replica.applying import EntryApplier
from rayraft.replica.due_timers import ScheduledCallProposer
from rayraft.replica.faults import disk_guard
from rayraft.replica.faults.disk_guard import DiskGuard
from rayraft.replica.queries.watches import TopicIndex
from tests.lab.simulation.support import Patch, detected, runs_with

WORKERS = runs_with(Feature.COORDINATION, seconds=20.0)
SHARDS = runs_with(Feature.SHARDS, Feature.TWO_OPERATORS, nodes=3, seconds=15.0)
RACING_REPAIRS = runs_with(
    Feature.POISON_COMMANDS,
    Feature.TWO_OPERATORS,
    nodes=3,
    seconds=20.0,
    having=lambda plan: plan.poison is Poison.UNTIL_RETRY,
)
BACKUPS, WRONG_DISKS = runs_with(Feature.BACKUPS), runs_with(Feature.WRONG_DISKS)

# --- locks, queues, watches and workflows -----------------------------------------------------------------------------


@detected(WORKERS, "mutual exclusion")
def a_lock_is_granted_twice(patch: Patch) -> None:
    """A lock that is held by one is given to a second one."""
    patch.setattr(LockState, "enter", lambda self, ticket, wish, wait, desk: self._grant(ticket, wish, desk))


@detected(WORKERS, "increasing tokens")
def a_fencing_token_repeats(patch: Patch) -> None:
    patch.setattr(Services, "next_token", lambda self, founded: 7)


@detected(WORKERS, "single acknowledgment")
def a_finished_job_is_requeued(patch: Patch) -> None:
    """A job that was acknowledged goes back into the queue."""

    def finish(self: QueueState, ticket: str, desk: Any) -> bool:
        had = ticket in self.taken
        self.leave(ticket, desk)
        return had

    patch.setattr(QueueState, "finish", finish)


@detected(WORKERS, "complete watch")
def a_watch_skips_events_between_polls(patch: Patch) -> None:
    """Events between two polls are left out."""
    patch.setattr(TopicIndex, "has_events", lambda self, feed, poll: False)


@detected(WORKERS, "liveness")
def exit_callbacks_never_run(patch: Patch) -> None:
    patch.setattr(ScheduledCallProposer, "_due_exit_callbacks", lambda self, timers: [])


@detected(WORKERS, "semaphore limit", first_seed=1)
def a_resized_semaphore_exceeds_its_size(patch: Patch) -> None:
    resize = LockState.resize
    patch.setattr(LockState, "resize", lambda self, size, desk: resize(self, size + 9, desk))


@detected(WORKERS, "stable step result", first_seed=1)
def a_takeover_discards_completed_steps(patch: Patch) -> None:
    offer = Scheduling._offer
    patch.setattr(
        Scheduling, "_offer", lambda self, name, desk: self.runs[name].keep_steps({}) or offer(self, name, desk)
    )


# --- shards -----------------------------------------------------------------------------------------------------------


@detected(SHARDS, "one owner")
def the_move_index_misses_keys(patch: Patch) -> None:
    """Rows stay behind when their slots move."""
    patch.setattr(MemoryIndex, "catch_up", lambda self, keys: None)


# --- poison commands and missing modules ------------------------------------------------------------------------------


@detected(RACING_REPAIRS, "repairs", first_seed=4)
def a_node_forgets_what_it_applied(patch: Patch) -> None:
    patch.setattr(EntryApplier, "highest_applied", 0)


@detected(runs_with(Feature.MISSING_MODULES), "state machine safety")
def a_missing_module_fails_the_command(patch: Patch) -> None:
    """A node that cannot unpickle an argument takes that for an exception of the command."""
    patch.setattr(Instance, "load_call", lambda self, item, **_: load_call(item, self.loaded_class.names))


# --- disk and upgrades ------------------------------------------------------------------------------------------------


@detected(runs_with(Feature.DISK), "snapshot")
def a_snapshot_lacks_the_rows(patch: Patch) -> None:
    saved = RowStore.saved
    patch.setattr(RowStore, "saved", lambda self: saved(self)._replace(buffer={}))


@detected(runs_with(Feature.UPGRADES), "snapshot")
def a_snapshot_forgets_the_upgrade(patch: Patch) -> None:
    load = Snapshots._load_saved_state

    def mutant(self: Snapshots, *arguments: Any) -> Any:
        before = self._instance.last_upgrade
        state = load(self, *arguments)
        self._instance.last_upgrade = before
        return state

    patch.setattr(Snapshots, "_load_saved_state", mutant)


# --- backups ----------------------------------------------------------------------------------------------------------


@detected(BACKUPS, "acknowledged writes", first_seed=4)
def a_backup_skips_the_read_barrier(patch: Patch) -> None:
    """A lagging follower serves a backup that lacks acknowledged writes."""
    patch.setattr(backups, "_READ_BARRIER", encode_queries(pack_calls([]), Consistency.STALE, 1e6))


# --- wrong disks ------------------------------------------------------------------------------------------------------


@detected(WRONG_DISKS, "wrong disk", first_seed=1)
def the_cluster_id_is_ignored(patch: Patch) -> None:
    decode = disk_guard._decode_stamp
    patch.setattr(disk_guard, "_decode_stamp", lambda data: structs.replace(decode(data), cluster_id=""))
    patch.setattr(DiskGuard, "_on_report", lambda *arguments: None)
    patch.setattr(DiskGuard, "_is_current", lambda *arguments: True)
    patch.setattr(DiskGuard, "check", lambda self: None)


@detected(WRONG_DISKS, "false alarm")
def the_lineage_is_never_synced(patch: Patch) -> None:
    """After a power loss, the peers remember a process that the disk does not."""
    save = wrong_disks.LineageFiles.save
    patch.setattr(wrong_disks.LineageFiles, "save", lambda self, record, sync: save(self, record, sync=False))
