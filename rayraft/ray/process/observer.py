"""Notes down what happens to a node, for `rayraft events`."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable

from rayraft.errors import RayraftError
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.spec import Vitals
from rayraft.replica import Replica, ReplicaStatus
from rayraft.storage.journal import Journal

POLL_SECONDS = 1.0
PAUSES = "has too little free memory to fork, so it pauses for snapshots and digests: see docs/memory.md"
REFRESH_SECONDS = 30.0  # after which an idle node is asked although nothing seems to have changed


class Observer:
    """Compares how the node is with how it was at the last look, in a thread of its own."""

    def __init__(
        self,
        loop: RaftLoop,
        journal: Journal,
        warning: Callable[[], Exception | None],
        report: Callable[[Vitals], None] = lambda vitals: None,
    ) -> None:
        """``report`` gets how the node is, at every look."""
        self._report = report
        self._loop = loop
        self._journal = journal
        self._warning = warning  # of the node's disk
        self._warned = ""
        self._paused = False  # whether the events say that the node pauses
        self._idle_state: tuple[int, ...] | None = None  # of the last look for which the node was asked
        self._read_at = 0.0
        self._vitals = Vitals(0, 0, (), well=False)
        self._before: tuple[ReplicaStatus, int] | None = None

    def start(self) -> None:
        threading.Thread(target=self._run, name="rayraft-observer", daemon=True).start()

    def _run(self) -> None:
        while not self._loop.wait(POLL_SECONDS):
            with contextlib.suppress(RayraftError):  # the node has ended, or its disk hangs
                self.record_changes()

    def record_changes(self) -> None:
        while self._loop.leaders:
            found = self._loop.leaders.popleft()
            if found.why:
                self._journal.note(found.why, at=found.at)
            self._journal.note(str(found), at=found.at, of_group=True)
        idle_state = self._loop.idle_state
        if (
            idle_state is not None
            and idle_state == self._idle_state
            and time.monotonic() - self._read_at < REFRESH_SECONDS
        ):
            self._report(self._vitals)
            return
        self._idle_state, self._read_at = idle_state, time.monotonic()
        now, pauses = self._loop.run(lambda replica: (_read(replica), replica.pause.count))
        if pauses and not self._paused:
            self._paused = True
            self._journal.note(PAUSES)
        if self._before is not None:
            for what, of_group in changes(*self._before, *now):
                self._journal.note(what, of_group=of_group)
        self._before = now
        warning = str(self._warning() or "")
        if warning != self._warned and warning:
            self._journal.note(warning)
        self._warned = warning
        self._vitals = vitals_of(now[0], well=not warning)
        self._report(self._vitals)


def _read(replica: Replica) -> tuple[ReplicaStatus, int]:
    """Return how the node is, and the version of its class."""
    return replica.status(), replica.machine.machine.version


def vitals_of(status: ReplicaStatus, *, well: bool) -> Vitals:
    members = status.configuration.members()
    trouble = status.diverged or status.stuck or (status.divergence is not None and not status.divergence.over)
    leads_all = status.role != "leader" or (status.serves and {*status.answering, status.leader} >= {*members})
    return Vitals(status.term, status.leader, tuple(members), well and leads_all and not trouble)


def changes(old: ReplicaStatus, old_version: int, new: ReplicaStatus, version: int) -> list[tuple[str, bool]]:
    """Return in words what has changed, and whether that is the same on every node."""
    found: list[tuple[str, bool]] = []
    if old.configuration.members() != new.configuration.members():
        before, now = (", ".join(map(str, each.configuration.members())) for each in (old, new))
        found.append((f"the nodes of the group are {now}; before: {before}", True))
    if version != old_version:
        found.append((f"the group's class was upgraded, to its version {version}", True))
    if new.snapshot > old.snapshot:
        found.append((f"has a new snapshot, up to entry {new.snapshot}", False))
    if new.snapshot_error and new.snapshot_error != old.snapshot_error:
        found.append((f"no snapshot: {new.snapshot_error}", False))
    if new.diverged != old.diverged:
        over = "its object is equal to the others' again"
        found.append((f"its object is wrong: {new.divergence}" if new.diverged else over, False))
    if new.stuck is not None and old.stuck is None:
        found.append((str(new.stuck), False))
    return found
