"""The lease on a directory, between hosts that share it and see neither each other's locks nor processes."""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rayraft.errors import DirectoryInUse, LostDisk
from rayraft.raft.types import Configuration, HardState
from rayraft.storage import lease as lease_module
from rayraft.storage.lease import HEARTBEAT_SECONDS, LEASE_SECONDS, DirectoryLease, LeaseOwner, read_lease
from rayraft.storage.rocks import RocksLogStore


class Hosts:
    """Simulated time. While one host sleeps, ``meanwhile`` runs for the others."""

    def __init__(self, directory: Path, *, shared: bool = True) -> None:
        self.directory, self.shared = directory, shared
        self.now = 0.0
        self.meanwhile: Callable[[], object] = lambda: None
        self.ended: dict[str, bool] = {}  # of processes that can be seen

    def lease(self, host: str, directory: Path | None = None) -> DirectoryLease:
        owner = LeaseOwner(host, f"process on {host}", f"boot of {host}", f"{host}:6379")
        options = {"shared": self.shared, "clock": lambda: self.now, "sleep": self.sleep}
        return DirectoryLease(directory or self.directory, owner, self.ended.get, **options)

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


def test_a_second_cluster_is_refused_with_the_first_one_s_address(hosts: Hosts) -> None:
    first = hosts.holder("a")
    hosts.meanwhile = lambda: hosts.now % HEARTBEAT_SECONDS or first.renew()
    with pytest.raises(DirectoryInUse, match="on host a, in the Ray cluster at a:6379"):
        hosts.holder("b")
    first.renew()


def test_a_released_lease_and_that_of_an_ended_process_are_taken_at_once(hosts: Hosts) -> None:
    hosts.holder("a").release()
    hosts.holder("b")
    hosts.ended["process on b"] = True
    hosts.holder("c")
    assert hosts.now == 0
    assert [path.name for path in hosts.directory.iterdir()] == ["lease-3"]


def test_a_local_disk_that_was_attached_to_another_host_is_taken_at_once(hosts: Hosts) -> None:
    hosts.shared = False
    hosts.holder("a")
    hosts.holder("b")
    assert hosts.now == 0


def test_a_paused_process_of_this_host_keeps_its_lease(hosts: Hosts) -> None:
    first = hosts.holder("a")
    hosts.ended["process on a"] = False
    hosts.now += 100
    with pytest.raises(DirectoryInUse):
        hosts.holder("a")
    first.ensure_valid()


def test_a_holder_that_wakes_after_a_takeover_acknowledges_nothing(hosts: Hosts) -> None:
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


def test_a_deleted_directory_is_a_lost_disk(hosts: Hosts) -> None:
    first = hosts.holder("a")
    shutil.rmtree(hosts.directory)
    with pytest.raises(LostDisk):
        first.renew()


def test_a_copy_is_told_from_a_directory_that_was_moved(hosts: Hosts, tmp_path: Path) -> None:
    hosts.holder("a")
    shutil.copytree(hosts.directory, tmp_path / "copy")
    hosts.directory.rename(tmp_path / "moved")
    assert [read_lease(tmp_path / name).was_file_copied for name in ("copy", "moved")] == [True, False]


@pytest.mark.parametrize("content", [b"", bytes(200), b"7\n{"])
def test_a_lease_that_was_torn_by_a_power_loss_is_waited_out(hosts: Hosts, content: bytes) -> None:
    (hosts.directory / "lease-4").write_bytes(content)
    hosts.holder("a").check()
    assert hosts.now > LEASE_SECONDS


def contend(directory: Path, seed: int) -> int:
    """Let hosts take the directory over while earlier holders renew at random. Returns the number of takeovers."""
    directory.mkdir()
    dice, hosts, holders = random.Random(seed), Hosts(directory), list[DirectoryLease]()

    def others_act() -> None:
        for holder in holders:
            with contextlib.suppress(DirectoryInUse):
                if dice.random() < 0.03:
                    holder.renew()

    hosts.meanwhile = others_act
    for host in range(12):
        lease, watch = hosts.lease(f"host-{host}"), DirectoryLease._watch_heartbeat

        def late(state: object, lease: DirectoryLease = lease, watch: Callable[..., None] = watch) -> None:
            watch(lease, state)
            hosts.sleep(dice.random() * 4)  # a holder may wake between the last look and the revocation

        lease._watch_heartbeat = late
        with contextlib.suppress(DirectoryInUse):
            lease.acquire()
            holders.append(lease)
        for holder in holders:
            holder.check()
    return len(holders) - 1


def test_two_hosts_never_have_a_valid_lease_at_once(tmp_path: Path) -> None:
    assert sum(contend(tmp_path / str(seed), seed) for seed in range(20)) > 60


def test_a_successor_that_does_not_wait_for_expiry_is_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_module, "MAX_CLOCK_RATE_RATIO", 0.0)
    with pytest.raises(AssertionError, match="1: one valid lease"):
        [contend(tmp_path / str(seed), seed) for seed in range(20)]


def test_the_holder_of_an_emptied_directory_leaves_the_next_lease_alone(hosts: Hosts) -> None:
    old = hosts.holder("a")
    (hosts.directory / "lease-1").unlink()
    hosts.holder("b")
    before = (hosts.directory / "lease-1").read_bytes()
    with pytest.raises(LostDisk):
        old.renew()
    old.release()
    assert (hosts.directory / "lease-1").read_bytes() == before
