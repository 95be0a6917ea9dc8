"""Time restores from an archive, and their baseline: downloading and loading the snapshot without a group."""

import contextlib
import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import ray

from rayraft.archive.chain import Chain
from rayraft.archive.records import ArchivedSnapshot
from rayraft.archive.urls import open_bucket
from rayraft.bench.faults import wait_until_caught_up
from rayraft.bench.group_watch import record_group
from rayraft.bench.load.barrier import temporary_actor
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.plan import NO_AUTO_SNAPSHOT_SETTINGS, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.scratch import temporary_group_name
from rayraft.bench.sections.archive.history import newest_point
from rayraft.bench.session import node_reports
from rayraft.lab.environment import node_niceness
from rayraft.lab.stats import clock
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.ray.machines.placement import Place
from rayraft.ray.startup.initial_class import make_initial_machine
from rayraft.ray.startup.start import start
from rayraft.storage.snapshot.file_format import HEADER_BYTES

RESTORE_VALUE_BYTES: Final = 4 << 10
TIMEOUT_SECONDS: Final = 3600.0


class ArchivedStore(NamedTuple):
    """A key-value store that now exists only in an archive."""

    name: str
    verifier: WriteVerifier
    places: list[Place]  # where its nodes ran
    empty_start: float  # the seconds that it took to start, with no data and no archive


@dataclass(frozen=True, slots=True)
class RestoreTimes:
    snapshot_bytes: int
    restore: float
    baselines: Sequence[float]  # before and after the restore
    empty_start: float

    @property
    def baseline(self) -> float:
        return fmean(self.baselines)


def _start(plan: Plan, name: str, directory: Path, **options: Any) -> tuple[Any, float]:
    """Return a handle, and the time until every node had applied the log."""
    options |= {"nodes": plan.nodes, "settings": plan.settings, "start_timeout": TIMEOUT_SECONDS}
    begin = clock()
    handle: Any = start(KeyValue, name=name, data_dir=directory, allow_colocated=True, allow_ephemeral=True, **options)
    try:
        wait_until_caught_up(handle.cluster, TIMEOUT_SECONDS)
    except BaseException:
        handle.cluster.shutdown()
        raise
    seconds = clock() - begin
    record_group(handle)
    return handle, seconds


def _stop_without_snapshot(handle: Any) -> None:
    """`shutdown` would upload a snapshot, which replaces the segments that the next restore must replay."""
    failure = handle.cluster._release_archive(TIMEOUT_SECONDS)
    handle.cluster._terminate(TIMEOUT_SECONDS)
    if failure is not None:
        raise failure


def build_archive(plan: Plan, stage: ProgressDisplay, url: str, size: int, segments: int) -> ArchivedStore:
    """Archive a snapshot of ``size`` bytes of values, followed by ``segments`` segments with one put each."""
    plan, name = plan.with_settings(**NO_AUTO_SNAPSHOT_SETTINGS), temporary_group_name()
    records = max(1, size // RESTORE_VALUE_BYTES)
    verifier = WriteVerifier(RESTORE_VALUE_BYTES, plan.seed, every=records)
    with plan.disks.node_directory() as directory:
        handle, empty_start = _start(plan, name, directory)
        try:
            with stage.phase(f"Loading {records:,} records of {RESTORE_VALUE_BYTES:,} bytes", records) as phase:
                verifier.preload_records(handle, records, phase.advance)
            with stage.phase("Archiving a snapshot"):
                handle.cluster.take_snapshot(TIMEOUT_SECONDS)
                durable = _start(plan, name, directory, archive=url)[0].options(durability="archive")
                for number in range(segments):
                    verifier.put_many(durable, [number % records])()
            return ArchivedStore(name, verifier, [report.home for report in node_reports(handle)], empty_start)
        finally:
            _stop_without_snapshot(handle)


def time_restore(plan: Plan, stage: ProgressDisplay, url: str, store: ArchivedStore) -> tuple[float, bool]:
    """Start the store on empty disks. Return the time, and whether every key has its last value."""
    with plan.disks.node_directory() as directory:
        with stage.phase("Restoring"):
            handle, seconds = _start(plan, store.name, directory, archive=url)
        try:
            with stage.phase("Verifying all keys"):
                return seconds, store.verifier.verify(handle).intact
        finally:
            _stop_without_snapshot(handle)


class SnapshotLoader:
    """The baseline's stand-in for one node."""

    def prepare(self, url: str, snapshot: ArchivedSnapshot, directory: str) -> None:
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, node_niceness())
        os.makedirs(directory, exist_ok=True)
        self._chain, self._snapshot, self._directory = Chain(open_bucket(url)), snapshot, directory
        self._machine = ReplicatedMachine(make_initial_machine(self._chain.content(snapshot.class_name)))

    def download_and_load(self) -> None:
        descriptor, _ = tempfile.mkstemp(dir=self._directory)
        with open(descriptor, "w+b") as file:
            file.writelines(self._chain.snapshot_parts(self._snapshot))
            file.flush()
            os.fsync(descriptor)
            file.seek(HEADER_BYTES)
            self._machine.restore(file)


def time_baseline(plan: Plan, stage: ProgressDisplay, url: str, snapshot: ArchivedSnapshot, at: list[Place]) -> float:
    """Return the time for one running process per node to download, sync and load the snapshot, all at once."""
    with contextlib.ExitStack() as stack, stage.phase("Baseline: downloading and loading"):
        directory = stack.enter_context(replace(plan.disks, keep=False).directory())
        loaders = [stack.enter_context(temporary_actor(SnapshotLoader, **place.options())) for place in at]
        ray.get([loader.prepare.remote(url, snapshot, str(directory)) for loader in loaders])
        begin = clock()
        ray.get([loader.download_and_load.remote() for loader in loaders])
        return clock() - begin


def measure_restore(plan: Plan, stage: ProgressDisplay, url: str) -> tuple[RestoreTimes, bool]:
    """Return the times for ``plan.archive_gb``, and whether the restored data is intact."""
    store = build_archive(plan, stage, url, round(plan.archive_gb * 1e9), segments=1)
    snapshot = newest_point(Chain(open_bucket(url))).base
    before = time_baseline(plan, stage, url, snapshot, store.places)
    seconds, intact = time_restore(plan, stage, url, store)
    after = time_baseline(plan, stage, url, snapshot, store.places)
    return RestoreTimes(snapshot.size, seconds, (before, after), store.empty_start), intact
