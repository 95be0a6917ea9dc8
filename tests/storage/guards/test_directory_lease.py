"""The lease on a directory, between hosts that share it and see neither each other's locks nor processes."""

import contextlib
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE

import pytest

from rayraft.errors import DirectoryInUse, LostDisk, StorageError
from rayraft.raft.types import Configuration, HardState
from rayraft.ray.process.directory_lease import acquire_lease, holding_leases, refuse_if_leased
from rayraft.storage.guards.directory_lease import (
    HEARTBEAT_SECONDS,
    LEASE_SECONDS,
    DirectoryLease,
    LeaseOwner,
    read_lease,
)
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.util.process_state import ProcessState


class Hosts:
    """Simulated time. While one host sleeps, ``meanwhile`` runs for the others."""

    def __init__(self, directory: Path, *, shared: bool = True) -> None:
        self.directory, self.shared = directory, shared
        self.now = 0.0
        self.meanwhile: Callable[[], object] = lambda: None
        self.states = defaultdict[str, ProcessState](lambda: ProcessState.UNKNOWN)  # by process

    def lease(self, host: str, directory: Path | None = None) -> DirectoryLease:
        owner = LeaseOwner(host, f"process on {host}", f"boot of {host}", f"{host}:6379")
        options = {"shared": self.shared, "clock": lambda: self.now, "sleep": self.sleep}
        return DirectoryLease(directory or self.directory, owner, self.states.__getitem__, **options)

    def holder(self, host: str) -> DirectoryLease:
        (lease := self.lease(host)).acquire()
        return lease

    def sleep(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 0.25)
            self.meanwhile()


@pytest.fixture
def hosts(tmp_path: Path) -> Hosts:
    (tmp_path / "node-1").mkdir()
    return Hosts(tmp_path / "node-1")


def test_second_cluster_is_rejected_with_the_lease_holders_address(hosts: Hosts) -> None:
    first = hosts.holder("a")
    hosts.meanwhile = lambda: hosts.now % HEARTBEAT_SECONDS or first.renew()
    with pytest.raises(DirectoryInUse, match="on host a, in the Ray cluster at a:6379"):
        hosts.holder("b")
    first.renew()


def test_lease_is_acquired_immediately_after_release_or_holder_exit(hosts: Hosts) -> None:
    hosts.holder("a").release()
    hosts.holder("b")
    hosts.states["process on b"] = ProcessState.EXITED
    hosts.holder("c")
    assert hosts.now == 0
    assert [path.name for path in hosts.directory.iterdir()] == ["lease-3"]


def test_local_disk_lease_is_acquired_immediately_after_a_reboot_or_copy(hosts: Hosts, tmp_path: Path) -> None:
    hosts.shared = False
    hosts.holder("a")._unlock()  # as the end of its process does
    holder = hosts.holder("b")
    hosts.states["process on b"] = ProcessState.RUNNING
    hosts.lease("c", shutil.copytree(hosts.directory, tmp_path / "copy")).acquire()
    assert hosts.now == 0
    holder.check()


def test_paused_holder_in_another_container_keeps_its_local_disk_lease(hosts: Hosts) -> None:
    hosts.shared = False
    first = hosts.holder("a")
    with pytest.raises(DirectoryInUse, match="on host a"):
        hosts.holder("b")
    first.ensure_valid()


@pytest.mark.parametrize("attempt", [DirectoryLease.acquire, DirectoryLease.refuse_if_held])
def test_process_on_the_file_server_cannot_take_a_lease_that_a_remote_host_keeps_renewing(
    hosts: Hosts, attempt: Callable[[DirectoryLease], None]
) -> None:
    first = hosts.holder("a")
    hosts.shared, hosts.meanwhile = False, lambda: hosts.now % HEARTBEAT_SECONDS or first.renew()
    with pytest.raises(DirectoryInUse, match="on host a"):
        attempt(hosts.lease("server"))
    first.renew()


def test_lease_holder_on_the_file_server_is_fenced_after_a_remote_host_takes_over(hosts: Hosts) -> None:
    hosts.shared = False
    first = hosts.holder("server")
    hosts.shared = True
    hosts.holder("b")
    with pytest.raises(DirectoryInUse, match="on host b"):
        first.ensure_valid()


def test_lease_becomes_invalid_as_soon_as_its_file_is_lost_or_it_is_released(hosts: Hosts) -> None:
    first, file = hosts.holder("a"), hosts.directory / "lease-1"
    file.rename(hosts.directory / "aside")
    with pytest.raises(LostDisk):
        first.renew()
    (hosts.directory / "aside").rename(file)
    with pytest.raises(LostDisk):
        first.ensure_valid()
    first.release()
    (second := hosts.holder("b")).release()
    with pytest.raises(StorageError, match="was released"):
        second.ensure_valid()


def test_new_lease_holder_opens_the_log_even_if_the_old_holder_still_has_it_locked(hosts: Hosts) -> None:
    log, configuration = hosts.directory / "log", Configuration(voters=(1,))
    hosts.holder("a")
    RocksLogStore(log, configuration).close()
    script = "import fcntl, sys; fcntl.lockf(file := open(sys.argv[1], 'w'), fcntl.LOCK_EX); print(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", script, log / "rocksdb/LOCK"], stdin=PIPE, stdout=PIPE
    ) as crashed_host:
        crashed_host.stdout.readline()
        with pytest.raises(DirectoryInUse):
            RocksLogStore(log, configuration)
        hosts.holder("b")
        RocksLogStore(log, configuration).close()
        crashed_host.communicate(b"\n")


@pytest.mark.parametrize(("heartbeat", "waits"), [(b"7", True), (b"pending", True), (b"released", False)])
def test_unreleased_lease_in_the_old_format_must_expire_before_takeover(
    hosts: Hosts, heartbeat: bytes, waits: bool
) -> None:
    record = b'{"host":"a","process":"a/1/0","boot":"b","ray_address":"a:6379","inode":1}'
    (hosts.directory / "lease-4").write_bytes(b"%-16s\n%s\n" % (heartbeat, record))
    assert read_lease(hosts.directory).owner.ray_address == "a:6379"
    hosts.shared = False
    hosts.holder("b").check()
    assert (hosts.now > 2 * LEASE_SECONDS) == waits


def test_lease_held_by_an_offline_tool_blocks_nodes_and_does_not_hide_a_copied_directory(
    hosts: Hosts, tmp_path: Path
) -> None:
    acquire_lease(hosts.directory).release()
    copy = shutil.copytree(hosts.directory, tmp_path / "copy")
    with holding_leases([hosts.directory, copy, copy, tmp_path / "missing"]) as ensure_valid:
        ensure_valid()
        with pytest.raises(DirectoryInUse):
            acquire_lease(hosts.directory)
        with pytest.raises(DirectoryInUse):
            refuse_if_leased(hosts.directory)
    assert [read_lease(path).was_file_copied for path in (hosts.directory, copy)] == [False, True]
    acquire_lease(hosts.directory).release()


def test_expired_lease_is_not_taken_over_while_its_holder_is_alive_on_the_same_host(hosts: Hosts) -> None:
    first = hosts.holder("a")
    hosts.states["process on a"] = ProcessState.RUNNING
    hosts.now += 100
    with pytest.raises(DirectoryInUse):
        hosts.holder("a")
    first.ensure_valid()


def test_lease_holder_cannot_write_or_acknowledge_after_a_takeover(hosts: Hosts) -> None:
    first = hosts.holder("a")
    acknowledged: list[bool] = []
    store = RocksLogStore(hosts.directory / "log", Configuration(voters=(1,)), fence=first.ensure_valid)
    with contextlib.closing(store):
        store.write(HardState(term=1), [])
        hosts.holder("b")
        with pytest.raises(DirectoryInUse, match="on host b"):
            store.sync(lambda: acknowledged.append(True))
        with pytest.raises(DirectoryInUse):
            store.write(HardState(term=2), [])
    assert not acknowledged


def test_renewing_the_lease_of_a_deleted_directory_raises_lost_disk(hosts: Hosts) -> None:
    first = hosts.holder("a")
    shutil.rmtree(hosts.directory)
    with pytest.raises(LostDisk):
        first.renew()


def test_lease_distinguishes_a_copied_directory_from_a_moved_directory(hosts: Hosts, tmp_path: Path) -> None:
    hosts.holder("a")
    shutil.copytree(hosts.directory, tmp_path / "copy")
    hosts.directory.rename(tmp_path / "moved")
    assert [read_lease(tmp_path / name).was_file_copied for name in ("copy", "moved")] == [True, False]


@pytest.mark.parametrize("content", [b"", bytes(200), b"7\n{"])
def test_torn_lease_file_is_taken_over_only_after_the_lease_period(hosts: Hosts, content: bytes) -> None:
    (hosts.directory / "lease-4").write_bytes(content)
    hosts.holder("a").check()
    assert hosts.now > LEASE_SECONDS


def test_old_holder_of_a_wiped_directory_does_not_modify_the_new_lease(hosts: Hosts) -> None:
    old = hosts.holder("a")
    (hosts.directory / "lease-1").unlink()
    hosts.holder("b")
    before = (hosts.directory / "lease-1").read_bytes()
    with pytest.raises(LostDisk):
        old.renew()
    old.release()
    assert (hosts.directory / "lease-1").read_bytes() == before
