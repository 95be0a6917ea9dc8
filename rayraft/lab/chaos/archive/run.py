"""Destroy and restore a cluster repeatedly, and check each restore."""

import contextlib
import math
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from rayraft.archive.chain import Chain
from rayraft.archive.options import Archive
from rayraft.archive.records import SNAPSHOT_DIRECTORY, RecordHeader, snapshot_index
from rayraft.archive.urls import open_bucket
from rayraft.errors import ArchiveError
from rayraft.lab.chaos.archive.check import Destruction, RestoreVerdict, check_restore, unfenced_writers
from rayraft.lab.chaos.archive.cluster import ClusterFailed, DisposableCluster
from rayraft.lab.chaos.archive.driver import KILL_LEADER, TAKE_SNAPSHOT
from rayraft.lab.chaos.archive.journal import RestoredState, read_replies
from rayraft.lab.chaos.archive.schedule import Disaster, Round
from rayraft.lab.s3_server import DIRECTORY_LABEL, SEAWEEDFS_LABEL, can_run_s3_server, local_s3_server
from rayraft.ray.settings import Settings

DEFAULT_UPLOAD_SECONDS: Final = 1.0
MIN_OUTAGE_SECONDS, MAX_OUTAGE_SECONDS = 3.0, 6.0
MAX_SECONDS_AFTER_LEADER_KILL, MAX_SECONDS_AFTER_CLAIM = 0.5, 0.2
FENCE_TIMEOUT_SECONDS: Final = 30.0


class ChaosStore(NamedTuple):
    label: str
    url: str
    outage: Callable[[], AbstractContextManager[None]]


@dataclass(frozen=True, slots=True)
class RoundResult:
    disaster: str
    takeover: bool
    note: str  # what the destruction interrupted
    start_seconds: float
    verdict: RestoreVerdict


@dataclass(slots=True)
class ArchiveOutcome:
    store: str
    rounds: list[RoundResult] = field(default_factory=list)
    failure: str = ""  # why the run ended early

    @property
    def violations(self) -> list[str]:
        return [f"round {n}: {text}" for n, each in enumerate(self.rounds, 1) for text in each.verdict.violations]

    @property
    def passed(self) -> bool:
        return bool(self.rounds) and not self.failure and not self.violations


def run_archive_chaos(
    rounds: Iterable[Round],
    seconds: float = math.inf,
    upload_seconds: float = DEFAULT_UPLOAD_SECONDS,
    on_round: Callable[[RoundResult], None] = lambda result: None,
) -> ArchiveOutcome:
    """Run ``rounds`` until ``seconds`` have passed. ``upload_seconds`` is the time that an upload may take."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rayraft-chaos-")))
        store = stack.enter_context(_chaos_store(directory))
        outcome, deadline = ArchiveOutcome(store.label), time.monotonic() + seconds
        try:
            run = ArchiveRun(store, directory, upload_seconds, stack)
            for each in rounds:
                outcome.rounds.append(run.play(each))
                on_round(outcome.rounds[-1])
                if time.monotonic() >= deadline:
                    break
        except (ClusterFailed, ArchiveError) as error:
            outcome.failure = str(error)
        return outcome


@contextlib.contextmanager
def _chaos_store(directory: Path) -> Iterator[ChaosStore]:
    if can_run_s3_server():
        with local_s3_server(directory / "s3") as server:
            yield ChaosStore(SEAWEEDFS_LABEL, server.url("ledger"), server.paused)
        return
    mount, volume, unmounted = directory / "mount", directory / "volume", directory / "unmounted"
    volume.mkdir()
    mount.symlink_to(volume)

    @contextlib.contextmanager
    def outage() -> Iterator[None]:
        volume.rename(unmounted)  # the link dangles, like that of a volume that is not mounted
        try:
            yield
        finally:
            unmounted.rename(volume)

    yield ChaosStore(DIRECTORY_LABEL, str(mount / "ledger"), outage)


class ArchiveRun:
    """The succession of clusters that share one archive. ``stack`` destroys those that are left."""

    def __init__(self, store: ChaosStore, directory: Path, upload_seconds: float, stack: contextlib.ExitStack) -> None:
        self._store, self._directory, self._upload_seconds, self._stack = store, directory, upload_seconds, stack
        self._chain, self._cluster_count = Chain(open_bucket(store.url)), 0
        self._cluster = self._start_cluster(takeover=False)

    def play(self, round_: Round) -> RoundResult:
        """End the current cluster, start the next one, and check what it restored."""
        old, disaster, note, outage_at = self._cluster, round_.disaster, "", None
        initial = old.restored_state()
        old.wait_for_writers()
        time.sleep(round_.load_seconds)
        if disaster is Disaster.LEADER_CHANGE:
            note = self._destroy_during_leader_change(round_.delay)
        elif disaster is Disaster.SNAPSHOT_UPLOAD:
            note = self._destroy_during_snapshot_upload()
        elif disaster is Disaster.STORE_OUTAGE:
            with self._store.outage():
                outage_at = time.time()
                time.sleep(MIN_OUTAGE_SECONDS + round_.delay * (MAX_OUTAGE_SECONDS - MIN_OUTAGE_SECONDS))
                old.destroy()
        elif disaster is not Disaster.TAKEOVER:
            old.destroy()
        if disaster is Disaster.RESTORE:
            note = self._destroy_during_restore(round_)
        # An interrupted restore holds a longer lease, which is not worth waiting for.
        restored = self._restore(takeover=round_.takeover or disaster is Disaster.RESTORE)
        if disaster is Disaster.TAKEOVER:
            deadline = time.monotonic() + FENCE_TIMEOUT_SECONDS
            while unfenced_writers(read_replies(old.directory)) and time.monotonic() < deadline:
                time.sleep(0.2)
            old.destroy()
        replies, window = read_replies(old.directory), self._max_window(disaster)
        destruction = Destruction(initial, replies, old.destroyed_at, window, outage_at, disaster is Disaster.TAKEOVER)
        verdict = check_restore(destruction, restored)
        return RoundResult(disaster.value, round_.takeover, note, restored.start_seconds, verdict)

    def _max_window(self, disaster: Disaster) -> float:
        election = 2 * Settings().election_timeout if disaster is Disaster.LEADER_CHANGE else 0.0
        return Archive(self._store.url).interval_s + self._upload_seconds + election

    def _start_cluster(self, takeover: bool) -> DisposableCluster:
        self._cluster_count += 1
        cluster = DisposableCluster(self._store.url, self._directory / f"cluster-{self._cluster_count}", takeover)
        self._stack.callback(cluster.destroy)
        return cluster

    def _restore(self, takeover: bool) -> RestoredState:
        self._cluster = self._start_cluster(takeover)
        return self._cluster.restored_state()

    def _head(self) -> RecordHeader:
        if (head := self._chain.head()) is None:
            raise ClusterFailed(f"the archive at {self._store.url} is empty, although the group has started")
        return head

    def _destroy_during_leader_change(self, delay: float) -> str:
        term = self._head().term
        self._cluster.send(KILL_LEADER)
        time.sleep(0.05 + delay * MAX_SECONDS_AFTER_LEADER_KILL)
        self._cluster.destroy()
        return f"{'after' if self._head().term > term else 'before'} the new leader's claim"

    def _destroy_during_snapshot_upload(self) -> str:
        def newest_index() -> int:
            return max(snapshot_index(each.name) or 0 for each in self._chain.bucket.list(SNAPSHOT_DIRECTORY))

        last_index = self._head().last_index
        self._cluster.send(TAKE_SNAPSHOT)
        self._cluster.wait_for("upload a snapshot", lambda: newest_index() > last_index)
        self._cluster.destroy()
        base = self._head().base
        return "after the upload" if base is not None and base.index == newest_index() else "upload interrupted"

    def _destroy_during_restore(self, round_: Round) -> str:
        epoch, cluster = self._head().epoch, self._start_cluster(round_.takeover)
        cluster.wait_for("claim the archive", lambda: self._head().epoch > epoch, pause=0.03)
        time.sleep(round_.delay * MAX_SECONDS_AFTER_CLAIM)
        cluster.destroy()
        if any(not reply.error for reply in read_replies(cluster.directory)):
            raise ClusterFailed("a cluster served writes before its restore could be interrupted: use an idle machine")
        return "after the restore" if cluster.is_restored else "restore interrupted"
