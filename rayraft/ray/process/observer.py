"""Record a node's events for `rayraft events`."""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from rayraft.archive.inspection import gaps_after
from rayraft.archive.restoring import format_time
from rayraft.archive.upload.source import ArchiveStatus
from rayraft.errors import RayraftError
from rayraft.machine.sharding.reshard_request import ENDINGS, RUNNING, ReshardRequest, decode_request
from rayraft.raft.types import NO_NODE, Configuration
from rayraft.ray.placement_events import describe_role_changes
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.process.node_disk import NodeDisk
from rayraft.ray.spec import Vitals
from rayraft.replica import Replica, ReplicaStatus
from rayraft.replica.archiving import HELD_MESSAGE
from rayraft.storage.event_log import EventLog

POLL_SECONDS = 1.0
LEADERLESS_SECONDS = 3.0  # longer than an ordinary election
RESUME_SECONDS = 60.0  # longer than `start` takes to confirm the archive once there is a leader
LOW_MEMORY_PAUSE_MESSAGE = (
    "has too little free memory to fork, so it pauses for snapshots and digests. See docs/guides/large-state.md"
)
IDLE_POLL_SECONDS = 30.0  # an idle node is polled this often even if it appears unchanged


class Observer:
    """Polls the node's status on a background thread, and records the changes as events and on the disk."""

    def __init__(
        self,
        loop: RaftLoop,
        disk: NodeDisk,
        event_log: EventLog,
        warning: Callable[[], Exception | None],
        report: Callable[[Vitals], None],
        check_size: Callable[[], None],
        *,
        is_joining: bool,
    ) -> None:
        """``report`` is called with the node's vitals after each poll, and ``check_size`` unless the node is idle."""
        self._report_vitals, self._check_size = report, check_size
        self._loop, self._disk = loop, disk
        # As of the last poll. A joining node can be a voter by its first poll, so it starts from no membership.
        self._configuration = Configuration() if is_joining else None
        self._awaits_first_leader = is_joining  # that leader was elected before the node joined, so it is no news
        self._event_log = event_log
        self._warning = warning  # returns the current disk warning
        self._last_warning = ""
        self._low_memory_pause_recorded = False  # whether the pause event has been recorded
        self._idle_state: tuple[int, ...] | None = None  # as of the last status read
        self._status_read_at = 0.0
        self._vitals = Vitals(0, 0, (), well=False)
        self._previous_status: tuple[ReplicaStatus, int] | None = None
        self._leaderless_since = math.inf  # finite from the loss of a leader until that is recorded or over

    def start(self) -> None:
        threading.Thread(target=self._run, name="rayraft-observer", daemon=True).start()

    def _run(self) -> None:
        while not self._loop.wait(POLL_SECONDS):
            with contextlib.suppress(RayraftError):  # the node has stopped or its disk hangs
                self.record_changes()

    def record_changes(self) -> None:
        while self._loop.events:
            at, what = self._loop.events.popleft()
            self._event_log.record(what, at=at)
        while self._loop.new_leaders:
            change = self._loop.new_leaders.popleft()
            if self._awaits_first_leader:
                self._awaits_first_leader = False
                continue
            if change.reason:
                self._event_log.record(change.reason, at=change.at)
            self._event_log.record(str(change), at=change.at, of_group=True)
        idle_state = self._loop.idle_state
        if (
            idle_state is not None
            and idle_state == self._idle_state
            and time.monotonic() - self._status_read_at < IDLE_POLL_SECONDS
        ):
            self._report_vitals(self._vitals)
            return
        self._idle_state, self._status_read_at = idle_state, time.monotonic()
        self._check_size()
        now, lacks_memory = self._loop.run(lambda each: (_read_status(each), each.apply_pause.has_paused_for_memory))
        if lacks_memory and not self._low_memory_pause_recorded:
            self._low_memory_pause_recorded = True
            self._event_log.record(LOW_MEMORY_PAUSE_MESSAGE)
        if self._previous_status is not None:
            changes = describe_changes(*self._previous_status, *now)
        else:  # a new group may get its archive before the first poll
            changes = describe_archive_changes(None, now[0].archive)
        for what, of_group in changes:
            self._event_log.record(what, of_group=of_group)
        self._record_lost_quorum(now[0])
        self._previous_status = now
        self._record_role_changes(now[0].configuration)
        if now[0].configuration_committed:
            with contextlib.suppress(OSError):  # the locations are only hints, and the next poll tries again
                self._disk.forget_removed_nodes(now[0].configuration)
        warning = str(self._warning() or "")
        if warning != self._last_warning and warning:
            self._event_log.record(warning)
        self._last_warning = warning
        self._vitals = vitals_of(now[0], well=not warning)
        self._report_vitals(self._vitals)

    def _record_lost_quorum(self, status: ReplicaStatus) -> None:
        if status.leader != NO_NODE:
            self._leaderless_since = math.inf
        elif self._previous_status is not None and self._previous_status[0].leader != NO_NODE:
            self._leaderless_since = time.monotonic()
        elif time.monotonic() - self._leaderless_since >= LEADERLESS_SECONDS:
            self._leaderless_since = math.inf
            self._event_log.record("has lost its leader, and finds no quorum to elect one")

    def _record_role_changes(self, new: Configuration) -> None:
        old, self._configuration = self._configuration, new
        if old is not None and old != new:
            spec = self._disk.spec
            changes = describe_role_changes(
                old, new, self._disk.locations, spec.node_id, spec.replaces, replaces_learner=spec.replaces_learner
            )
            for what in changes:
                self._event_log.record(what, of_group=True)


def _read_status(replica: Replica) -> tuple[ReplicaStatus, int]:
    """Return the node's status and its class version."""
    return replica.status(), replica.machine.instance.version


def vitals_of(status: ReplicaStatus, *, well: bool) -> Vitals:
    """The archive is left out, because the supervisor cannot fix it by restarting or replacing a node."""
    members = status.configuration.members()
    has_problem = status.diverged or status.stuck or (status.divergence is not None and not status.divergence.over)
    leads_all = status.role != "leader" or (status.serves and {*status.answering, status.leader} >= {*members})
    return Vitals(status.term, status.leader, tuple(members), well and leads_all and not has_problem)


def describe_changes(old: ReplicaStatus, old_version: int, new: ReplicaStatus, version: int) -> list[tuple[str, bool]]:
    """Describe each change, with a flag for whether it is a group-wide event.

    `rayraft events` merges group-wide events by their text, so a change of wording needs a row in `OLDER_WORDINGS`.
    """
    events: list[tuple[str, bool]] = []
    if version != old_version:
        events.append((f"the class was upgraded to version {version}", True))
    if new.snapshot > old.snapshot:
        events.append((f"has a new snapshot at index {new.snapshot}", False))
    if new.snapshot_error and new.snapshot_error != old.snapshot_error:
        events.append((f"could not take a snapshot: {new.snapshot_error}", False))
    if new.diverged != old.diverged:
        recovered = "matches the other replicas again"
        events.append(((new.replay_refusal or f"has diverged: {new.divergence}") if new.diverged else recovered, False))
    if new.stuck is not None and old.stuck is None:
        events.append((str(new.stuck), False))
    if new.reshard != old.reshard and (request := decode_request(new.reshard)) is not None:
        events += [(what, True) for what in describe_reshard_changes(decode_request(old.reshard), request)]
    return events + describe_archive_changes(old.archive, new.archive)


def describe_reshard_changes(old: ReshardRequest | None, new: ReshardRequest) -> Iterator[str]:
    if old is None or old.id != new.id:
        yield f"{new.title} was requested"
        old = replace(new, state=RUNNING, error="")
    if new.state != old.state:
        yield f"{new.title} {ENDINGS[new.state]}" + (f": {new.error}" if new.error else "")
    elif new.error not in ("", old.error):
        yield f"{new.title} will be retried after an error: {new.error}"


def _is_failing(archive: ArchiveStatus) -> bool:
    """Every resumed group waits for `start` to confirm its archive, which is an error only if it lasts."""
    is_resuming = archive.error == HELD_MESSAGE and archive.lag < RESUME_SECONDS
    return bool(archive.error) and not is_resuming


def describe_archive_changes(old: ArchiveStatus | None, new: ArchiveStatus | None) -> list[tuple[str, bool]]:
    """Like `describe_changes`. An outage is one event, even if its error message changes with each retry."""
    if new is None:
        return [] if old is None else [(f"stopped archiving to {old.url}", True)]
    events: list[tuple[str, bool]] = []
    if old is None or (old.url, old.epoch) != (new.url, new.epoch):
        old = ArchiveStatus(new.url, new.epoch, new.retention, new.max_backlog_bytes, new.interval)
        if not new.fenced:
            events.append((f"archiving to {new.url} in epoch {new.epoch}", True))
    if new.fenced:
        return [] if old.fenced else [(f"the group was fenced: {new.fenced}", True)]
    if _is_failing(new) != _is_failing(old):
        event = f"has an archive error: {new.error}" if _is_failing(new) else "can use the archive again"
        events.append((event, False))
    for start, end in gaps_after(new.gaps, new.archived_until - new.retention):
        if (start, end) not in old.gaps:
            interval = f"{format_time(start)} to {format_time(math.ceil(end))}"
            events.append((f"the archive has a gap: {interval} cannot be restored", True))
    return events
