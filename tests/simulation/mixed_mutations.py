"""Planted bugs in the features beyond one Raft group, each with the runs and the invariants that must detect it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from msgspec import structs

from rayraft.lab.simulation import backups, operators, wrong_disks
from rayraft.lab.simulation.plan import Feature, Poison
from rayraft.lab.simulation.workers import Worker
from rayraft.machine.calls import Raised, load_call
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.flows import Scheduling
from rayraft.machine.coordination.locks import Line
from rayraft.machine.coordination.queues import Jobs
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.disk.tables import StoredTable
from rayraft.machine.feed import ChangeFeed
from rayraft.machine.marks import command
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import Consistency, Status, encode_queries, pack_calls, reply
from rayraft.machine.services import Services
from rayraft.machine.sessions import SessionTable
from rayraft.machine.sharding import commands as shard_commands
from rayraft.machine.sharding.moves.index import MemoryIndex
from rayraft.machine.shards import Shard
from rayraft.raft.repairs import Repairs
from rayraft.replica import call_by_call, disk_guard
from rayraft.replica.administration import AdminRequestHandler, CommitRepair
from rayraft.replica.applying import EntryApplier
from rayraft.replica.disk_guard import DiskGuard
from rayraft.replica.due_timers import ScheduledCallProposer
from rayraft.replica.repair_decision import decide
from rayraft.replica.watching import TopicIndex, WatchHandler
from tests.simulation.support import Patch, planted, runs_with

WORKERS = runs_with(Feature.COORDINATION, seconds=20.0)
SHARDS = runs_with(Feature.SHARDS, Feature.TWO_OPERATORS, nodes=3, seconds=15.0)
POISON = runs_with(Feature.POISON_COMMANDS, having=lambda plan: plan.poison is Poison.ALL and plan.poison_share > 0.05)
RACING_REPAIRS = runs_with(
    Feature.POISON_COMMANDS,
    Feature.TWO_OPERATORS,
    nodes=3,
    seconds=20.0,
    having=lambda plan: plan.poison is Poison.UNTIL_RETRY,
)
BACKUPS, WRONG_DISKS = runs_with(Feature.BACKUPS), runs_with(Feature.WRONG_DISKS)

# --- locks, queues, watches and workflows -----------------------------------------------------------------------------


@planted(WORKERS, "mutual exclusion")
def a_lock_is_granted_twice(patch: Patch) -> None:
    """A lock that is held by one is given to a second one."""
    patch.setattr(Line, "enter", lambda self, ticket, wish, wait, desk: self._grant(ticket, wish, desk))


@planted(WORKERS, "increasing tokens")
def a_fencing_token_repeats(patch: Patch) -> None:
    patch.setattr(Services, "next_token", lambda self, founded: 7)


@planted(WORKERS, "single acknowledgment")
def a_finished_job_is_requeued(patch: Patch) -> None:
    """A job that was acknowledged goes back into the queue."""

    def finish(self: Jobs, ticket: str, desk: Any) -> bool:
        had = ticket in self.taken
        self.leave(ticket, desk)
        return had

    patch.setattr(Jobs, "finish", finish)


@planted(WORKERS, "single acknowledgment")
def a_finished_job_id_is_accepted_again(patch: Patch) -> None:
    remove = Jobs._remove
    patch.setattr(Jobs, "_remove", lambda self, number, done: remove(self, number, done=False))


@planted(WORKERS, "complete watch")
def a_watch_misses_the_oldest_event(patch: Patch) -> None:
    """A watch that is one event too far behind is not told so."""
    patch.setattr(ChangeFeed, "first_event_number", property(lambda self: self.last_event_number - len(self.events)))


@planted(WORKERS, "complete watch")
def a_watch_skips_events_between_polls(patch: Patch) -> None:
    """Events between two polls are left out."""
    patch.setattr(TopicIndex, "has_events", lambda self, feed, poll: False)


@planted(WORKERS, "complete watch")
def a_watch_gets_only_the_last_event(patch: Patch) -> None:
    news = WatchHandler._encode_events
    patch.setattr(
        WatchHandler, "_encode_events", lambda self, feed, poll, events: news(self, feed, poll, [*events][-1:])
    )


@planted(WORKERS, "liveness")
def exit_callbacks_never_run(patch: Patch) -> None:
    patch.setattr(ScheduledCallProposer, "_due_exit_callbacks", lambda self, timers: [])


@planted(WORKERS, "liveness")
def a_waiter_is_not_notified(patch: Patch) -> None:
    """Who is next in line gets the lock, and is not told."""
    patch.setattr(Coordinator, "tell", lambda self, ticket, answer: None)


@planted(WORKERS, "liveness")
def a_canceled_request_keeps_a_late_grant(patch: Patch) -> None:
    patch.setattr(Coordinator, "put_back", command(lambda self, ticket: self.withdraw(ticket)))


@planted(WORKERS, "semaphore limit")
def a_resized_semaphore_exceeds_its_size(patch: Patch) -> None:
    resize = Line.resize
    patch.setattr(Line, "resize", lambda self, size, desk: resize(self, size + 9, desk))


@planted(WORKERS, "mutual exclusion")
def a_closed_connection_counts_as_an_exit(patch: Patch) -> None:
    """The nodes take a process that is cut off for dead at once."""
    be_cut_off = Worker._isolate

    def mutant(self: Worker, seconds: float) -> None:
        for node in self.world.nodes.values():
            node.report_process_exits([self.name])
        be_cut_off(self, seconds)

    patch.setattr(Worker, "_isolate", mutant)


@planted(WORKERS, "mutual exclusion", "single acknowledgment", "increasing tokens")
def an_isolated_worker_ignores_its_lease(patch: Patch) -> None:
    patch.setattr(Worker, "_renew_lease", lambda self, asked, news: None)


@planted(WORKERS, "liveness")
def the_run_of_a_dead_worker_stays_pending(patch: Patch) -> None:
    patch.setattr(Scheduling, "_set_back", lambda self, name, ticket, error: False)


@planted(WORKERS, "liveness")
def a_suspended_run_never_resumes(patch: Patch) -> None:
    patch.setattr(Scheduling, "wake", lambda self, desk: [*self._rested()])


@planted(WORKERS, "stable step result")
def a_takeover_discards_completed_steps(patch: Patch) -> None:
    offer = Scheduling._offer
    patch.setattr(
        Scheduling, "_offer", lambda self, name, desk: self.runs[name].steps.clear() or offer(self, name, desk)
    )


# --- shards -----------------------------------------------------------------------------------------------------------


@planted(SHARDS, "exactly once", "one owner")
def the_move_index_misses_keys(patch: Patch) -> None:
    """Rows stay behind when their slots move."""
    patch.setattr(MemoryIndex, "catch_up", lambda self, keys: None)


@planted(SHARDS, "linearizable history", "one owner")
def a_move_is_applied_twice(patch: Patch) -> None:
    """A part that comes again replaces what has changed since."""

    def begin(self: Shard, move: int) -> bool:
        self.track_ownership()
        return move >= self.last_move

    patch.setattr(Shard, "begin_move", begin)


@planted(SHARDS, "exactly once", "one owner", "state machine safety", "linearizable history")
def a_shard_accepts_any_key(patch: Patch) -> None:
    """Calls are carried out wherever they arrive."""
    patch.setattr(Shard, "check_ownership", lambda self, *packet: None)


@planted(SHARDS, "exactly once")
def a_rejected_session_continues(patch: Patch) -> None:
    """A call that was refused is carried out when it comes once more, and its key is back."""
    patch.setattr(SessionTable, "reject_wrong_shard", lambda self, session: reply(Status.WRONG_SHARD))


@planted(SHARDS, "liveness", "one owner")
def the_routing_table_is_swapped_blindly(patch: Patch) -> None:
    def swap_table(services: Services, version: int, table: bytes) -> bytes:
        if version >= 0:
            services.shard.table = table
        return services.shard.table

    patch.setattr(shard_commands, "compare_and_swap_routing_table", swap_table)


# --- poison commands and missing modules ------------------------------------------------------------------------------


@planted(
    POISON,
)
def a_replay_ignores_repairs(patch: Patch) -> None:
    """A node that applies an entry again ignores the operator's decision about it."""
    patch.setattr(EntryApplier, "repairs_for_entry", lambda self, index: [])


@planted(
    POISON,
)
def a_skipped_command_reports_success(patch: Patch) -> None:
    """The caller of a skipped command is told that it succeeded."""
    patch.setattr(call_by_call, "_skipped_call_error", lambda call: None)
    patch.setattr(Raised, "of", classmethod(lambda cls, error: error))


@planted(
    POISON,
)
def a_skip_drops_the_whole_request(patch: Patch) -> None:
    """The other commands of the same request are skipped along with the fatal one."""
    begin = call_by_call.CallByCallMachine.__init__

    def mutant(self, machine, entry, skipped, begin_call):  # type: ignore[no-untyped-def]
        all_of_them = {(request, call) for request, _ in skipped for call in range(10)}
        begin(self, machine, entry, all_of_them, begin_call)

    patch.setattr(call_by_call.CallByCallMachine, "__init__", mutant)


@planted(RACING_REPAIRS, "repairs", "state machine safety", "exactly once")
def a_retry_ignores_the_hold(patch: Patch) -> None:
    """A node answers a hold, but still applies the command when it is retried."""
    patch.setattr(Repairs, "is_undecided", lambda self, index, commit: False)


@planted(RACING_REPAIRS, "repairs", "state machine safety", "exactly once")
def a_repair_outlives_its_hold(patch: Patch) -> None:
    """The leader checks only that it is still stuck."""
    end_hold = AdminRequestHandler._end_hold

    def mutant(self, request):  # type: ignore[no-untyped-def]
        stuck, repairs = self._health.stuck, self._raft.log.repairs
        if isinstance(request, CommitRepair) and stuck is not None:
            index = request.repair.index
            if stuck.index <= index and repairs.last_repair_up_to(index) < request.hold_index:
                return self._raft.propose_repair(request.repair)
        return end_hold(self, request)

    patch.setattr(AdminRequestHandler, "_end_hold", mutant)


@planted(RACING_REPAIRS, "repairs", "state machine safety", "exactly once")
def a_status_from_before_the_hold_counts(patch: Patch) -> None:
    def mutant(goal, statuses):  # type: ignore[no-untyped-def]
        newest = max((status.hold_index for status in statuses.values()), default=0)
        return decide(goal, {node: replace(status, hold_index=newest) for node, status in statuses.items()})

    patch.setattr(operators, "decide", mutant)


@planted(RACING_REPAIRS, "repairs", "state machine safety", "exactly once")
def a_node_forgets_what_it_applied(patch: Patch) -> None:
    patch.setattr(EntryApplier, "highest_applied", 0)


@planted(RACING_REPAIRS, "repairs", "state machine safety", "exactly once")
def a_repair_ignores_absent_nodes(patch: Patch) -> None:
    patch.setattr(operators, "decide", lambda goal, statuses: decide(replace(goal, without_absent=True), statuses))


@planted(runs_with(Feature.MISSING_MODULES), "state machine safety", "exactly once")
def a_missing_module_fails_the_command(patch: Patch) -> None:
    """A node that cannot unpickle an argument takes that for an exception of the command."""
    patch.setattr(ObjectMachine, "_load_call", lambda self, item: load_call(item, self._loaded_class.names))


# --- disk and upgrades ------------------------------------------------------------------------------------------------


@planted(runs_with(Feature.DISK), "snapshot")
def a_snapshot_lacks_the_rows(patch: Patch) -> None:
    saved = RowStore.saved
    patch.setattr(RowStore, "saved", lambda self: saved(self)._replace(buffer={}))


@planted(runs_with(Feature.DISK, Feature.SHARDS, nodes=3), "liveness")
def a_move_stores_no_rows(patch: Patch) -> None:
    patch.setattr(StoredTable, "put_records", lambda self, records, classes: None)


@planted(runs_with(Feature.UPGRADES), "snapshot")
def a_snapshot_forgets_the_upgrade(patch: Patch) -> None:
    load = ObjectMachine._load_saved_state

    def mutant(self: ObjectMachine, *arguments: Any) -> Any:
        before = self._last_upgrade
        state = load(self, *arguments)
        self._last_upgrade = before
        return state

    patch.setattr(ObjectMachine, "_load_saved_state", mutant)


# --- backups ----------------------------------------------------------------------------------------------------------


@planted(BACKUPS, "acknowledged writes")
def a_backup_skips_the_read_barrier(patch: Patch) -> None:
    """A lagging follower serves a backup that lacks acknowledged writes."""
    patch.setattr(backups, "_READ_BARRIER", encode_queries(pack_calls([]), Consistency.STALE, 1e6))


@planted(BACKUPS, "snapshot")
def a_backup_keeps_the_sessions(patch: Patch) -> None:
    patch.setattr(ReplicatedMachine, "backup_view", lambda self: self.save)


@planted(BACKUPS, "growing tokens")
def a_restored_backup_trusts_its_clock(patch: Patch) -> None:
    patch.setattr(backups, "successor_time", lambda now, start, **evidence: int(now))


# --- wrong disks ------------------------------------------------------------------------------------------------------


@planted(WRONG_DISKS, "wrong disk")
def the_cluster_id_is_ignored(patch: Patch) -> None:
    decode = disk_guard._decode_stamp
    patch.setattr(disk_guard, "_decode_stamp", lambda data: structs.replace(decode(data), cluster_id=""))
    patch.setattr(DiskGuard, "_on_report", lambda *arguments: None)
    patch.setattr(DiskGuard, "_is_current", lambda *arguments: True)
    patch.setattr(DiskGuard, "check", lambda self: None)


@planted(WRONG_DISKS, "wrong disk")
def a_node_ignores_what_its_peers_remember(patch: Patch) -> None:
    patch.setattr(DiskGuard, "_compare_own_disk", lambda self, node, report: None)


@planted(WRONG_DISKS, "false alarm")
def the_lineage_is_never_synced(patch: Patch) -> None:
    """After a power loss, the peers remember a process that the disk does not."""
    save = wrong_disks.LineageFiles.save
    patch.setattr(wrong_disks.LineageFiles, "save", lambda self, record, sync: save(self, record, sync=False))
