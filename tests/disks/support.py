"""Disks that can be removed, filled and broken, and a node to run on them."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import cloudpickle
import msgspec
import pytest

import rayraft
from rayraft.lab.chaos import sync_errors
from rayraft.lab.chaos.testbed import disks
from rayraft.lab.chaos.testbed.disks import LoopDisk
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.wire.requests import Status, encode_queries, pack_calls
from rayraft.raft.ready import RaftConfig
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.replica import ReplicaConfig
from rayraft.storage.log import rocks_store


class Tally:
    """The replicated object: it keeps every number in the order of arrival."""

    def __init__(self) -> None:
        self.numbers: list[str] = []
        self.padding = b""

    @rayraft.command
    def add(self, number: str, padding: bytes) -> int:
        self.numbers.append(number)
        self.padding = padding
        return len(self.numbers)

    @rayraft.query
    def all(self) -> list[str]:
        return list(self.numbers)


class Order(msgspec.Struct, kw_only=True):
    """What a `Solo` must do."""

    directory: str
    prefix: str = "a"
    count: int = 0  # 0: for ever
    padding: int = 100
    fsync: bool = True
    snapshot_every: int = 0
    fail_sync_after: int = 0
    min_filed_bytes: int = msgspec.field(default_factory=lambda: rocks_store.MIN_FILED_BYTES)


def solo_spec(order: Order) -> NodeSpec:
    raft = RaftConfig(node_id=1, election_timeout=0.3, heartbeat_interval=0.03)
    config = ReplicaConfig(raft, snapshot_entries=order.snapshot_every or 1_000_000, snapshot_trailing=5)
    return NodeSpec("solo", 1, order.directory, cloudpickle.dumps((Tally, (), {})), config, fsync=order.fsync)


class Solo:
    """A process of `tests.disks.solo`, and what it has printed so far."""

    def __init__(self, order: Order, environment: dict[str, str] | None = None) -> None:
        self.order = order
        self.acknowledged: list[str] = []
        self.refusals: list[str] = []
        self.states: list[str] = []
        self.snapshot = 0  # the last index that a status has reported as durable
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.disks.solo", msgspec.json.encode(order).decode()],
            cwd=Path(__file__).parents[2],
            env=os.environ | (environment or {}),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def read(self, until: Callable[[], bool]) -> None:
        """Read its output until the condition holds or the process ends."""
        assert self.process.stdout is not None
        while not until():
            line = self.process.stdout.readline()
            if not line.endswith("\n"):
                return
            self._take(line)

    def _take(self, line: str) -> None:
        word, _, rest = line.strip().partition(" ")
        if word == "done":
            self.acknowledged.append(rest)
        elif word == "refused":
            self.refusals.append(rest)
        elif word == "snapshot":
            self.snapshot = int(rest)
        else:
            self.states.append(line.strip())

    def wait_for(self, count: int) -> None:
        """Wait until this many numbers are acknowledged."""
        self.read(lambda: len(self.acknowledged) >= count)
        assert len(self.acknowledged) >= count, f"it ended: {self.states} {self.refusals[-1:]} {self.end()}"

    def end(self) -> str:
        """Kill the process, read the rest of its output, and return what it wrote to stderr."""
        self.process.kill()
        return self.wait()

    def wait(self) -> str:
        """Wait until the process ends by itself, and return what it wrote to stderr."""
        assert self.process.stderr is not None
        self.read(lambda: False)  # not `communicate`, which would lose what `readline` has read ahead
        errors = self.process.stderr.read()
        self.process.wait(timeout=120)
        return errors


@contextlib.contextmanager
def solo(order: Order, environment: dict[str, str] | None = None) -> Iterator[Solo]:
    running = Solo(order, environment)
    try:
        yield running
    finally:
        if running.process.poll() is None:
            running.process.kill()
            running.process.communicate()


@contextlib.contextmanager
def node_on(order: Order) -> Iterator[NodeService]:
    """Return a node on that directory in this process, started as Ray would start it."""
    node = NodeService(solo_spec(order))
    try:
        yield node
    finally:
        node.stop()


def numbers_of(node: NodeService) -> list[str]:
    """Return the state, by a linearizable query."""
    queries = encode_queries(pack_calls([encode_call("all", (), {})]))
    node.campaign()
    deadline = time.monotonic() + 60
    while (answer := node.query(queries))[0] != Status.OK:
        assert time.monotonic() < deadline, answer
        time.sleep(0.02)
    (numbers,) = decode_results(answer[1:])
    return list(unwrap_result(numbers))


def assert_kept(order: Order, acknowledged: list[str]) -> None:
    """Assert that the disk has every acknowledged number once, in order, and at most one that was not acknowledged."""
    with node_on(order) as node:
        report = node.report()
        assert report.state is NodeState.RUNNING, report.error
        found = numbers_of(node)
    assert found[: len(acknowledged)] == acknowledged
    assert len(found) <= len(acknowledged) + 1


# --- disks ------------------------------------------------------------------------------------------------------------


def _run(*command: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False, timeout=120)


@contextlib.contextmanager
def loop_disk(directory: Path, size: int = 160 << 20) -> Iterator[LoopDisk]:
    """Return a disk that can lose power. Skip the test if there can be none here."""
    if os.geteuid() != 0 or disks.why_not():
        pytest.skip(disks.why_not() or "a power loss needs root")
    disk = LoopDisk(directory / "image", directory / "disk")
    if problem := disk.create(size):
        pytest.skip(f"no file system can be mounted from a file here: {problem}")
    try:
        yield disk
    finally:
        assert disk.unmount() == ""


@contextlib.contextmanager
def small_disk(mount: Path, size: int) -> Iterator[Path]:
    """Return a tmpfs of ``size`` bytes. Skip the test if there can be none here."""
    if os.geteuid() != 0:
        pytest.skip("a small disk needs root, to mount a tmpfs")
    mount.mkdir(parents=True, exist_ok=True)
    mounted = _run("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", mount)
    if mounted.returncode:
        pytest.skip(f"no tmpfs can be mounted here: {mounted.stderr.strip()}")
    try:
        yield mount
    finally:
        _run("umount", "-l", mount)


def fill(mount: Path, leave: int) -> Path:
    """Fill the disk except for ``leave`` bytes, and return the file that does so."""
    ballast = mount / "ballast"
    with open(ballast, "wb") as file:
        while True:
            found = os.statvfs(mount)
            with contextlib.suppress(OSError):  # the node goes on writing meanwhile
                wanted = found.f_bavail * found.f_frsize - leave
                if wanted > 0:
                    os.posix_fallocate(file.fileno(), 0, wanted)
                return ballast


def need_failing_syncs() -> None:
    """Skip the test if syncs cannot be made to fail here."""
    if reason := sync_errors.why_not():
        pytest.skip(reason)
