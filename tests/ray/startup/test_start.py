"""Starting, resuming, finding and ending groups, and the errors for what is refused."""

from __future__ import annotations

import gc
import shutil
import subprocess
import sys
import textwrap
import threading
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.storage.identity import create_identity, seal
from rayraft.storage.rocks import RocksLogStore
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger, assert_equal_states, running_nodes
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


class Other:
    @rayraft.command
    def change(self) -> None: ...


def test_group_keeps_all_writes_when_restarted_from_its_data_directory(start_group: Start, tmp_path: Path) -> None:
    """At its end every disk has every command, also the last one, which needed only two of three."""
    ledger = start_group(Ledger, "resumes")
    bank = Recorded(ledger)
    for amount in range(1, 21):
        bank.deposit("ann", amount)
    assert ledger.deposit.remote("eve", 5).result(timeout_s=30) == 5
    assert_equal_states(ledger)
    reports = ledger.cluster.reports()
    before = max(found.replica.last_index for found in reports.values())
    bank.deposit("ann", 7)
    ledger.cluster.shutdown()
    with pytest.raises(rayraft.NoSuchGroup, match="resumes"):
        rayraft.connect("resumes")
    for node, found in reports.items():
        path = tmp_path / "resumes" / f"node-{node}" / "log"
        store = RocksLogStore(path, found.identity.configuration, owner=found.identity.disk_id, create=False)
        assert store.last_index() > before, node
        store.close()
    bank = bank.through(start_group(Ledger, "resumes"))
    assert bank.balance_of("ann") == 217
    bank.assert_linearizable(at_least=22)


@pytest.mark.slow
def test_groups_of_one_and_five_nodes_start_and_serve(start_group: Start) -> None:
    for nodes in (1, 5):
        ledger = start_group(Ledger, f"of-{nodes}", nodes=nodes)
        assert ledger.deposit("ann", nodes) == nodes
        assert_equal_states(ledger)
        ledger.cluster.shutdown()


def test_shutdown_ends_open_calls_and_leaves_no_actor_thread_or_lock(start_group: Start, tmp_path: Path) -> None:
    new_threads = threads_since(threading.enumerate(), "ends")
    ledger = start_group(Ledger, "ends", nodes=1, supervise=True)
    assert "ends:supervisor" in names_of("ends")
    (found,) = ledger.cluster.reports().values()
    ledger.cluster.shutdown()
    with pytest.raises(rayraft.ClientClosed):
        ledger.deposit("ann", 1)
    assert names_of("ends") == []
    until(lambda: not Path(f"/proc/{found.pid}").exists(), what="the end of the process")
    identity = found.identity
    RocksLogStore(tmp_path / "ends" / "node-1" / "log", identity.configuration, owner=identity.disk_id).close()
    until(lambda: not new_threads(), what="the end of every thread")


def test_dropped_handle_of_a_shut_down_group_leaks_no_thread(start_group: Start) -> None:
    new_threads = threads_since(threading.enumerate(), "gone")
    ledger = start_group(Ledger, "gone", nodes=1)
    other = rayraft.connect("gone")
    assert other.deposit("ann", 1) == 1
    ledger.cluster.shutdown()
    with pytest.raises(rayraft.CommandTimeout):
        other.options(timeout_s=1).deposit("ann", 1)
    del other
    gc.collect()
    until(lambda: not new_threads(), what="the end of every thread")


def threads_since(before: Iterable[threading.Thread], group: str) -> Callable[[], list[str]]:
    """Return rayraft's threads that were not there ``before``.

    A handle of an earlier test may still look for its nodes, in one new thread after another.
    """
    known = set(before)

    def is_ours(name: str) -> bool:
        return name == f"rayraft-lookup-{group}" if name.startswith("rayraft-lookup-") else "rayraft" in name

    return lambda: [each.name for each in set(threading.enumerate()) - known if is_ours(each.name)]


def names_of(group: str) -> list[str]:
    actors = ray.util.list_named_actors(all_namespaces=True)
    return [actor["name"] for actor in actors if actor["name"].startswith(f"{group}:")]


RIVAL = """
    import sys, ray, rayraft
    from tests.ray.support import Ledger
    ray.init(address=sys.argv[1], log_to_driver=False)
    print("ready", flush=True)
    sys.stdin.readline()
    ledger = rayraft.start(Ledger, name="rivals", data_dir=sys.argv[2], allow_colocated=True)
    print(ledger.mark(sys.argv[3]), ledger.cluster.found.origin.name, flush=True)
"""


@pytest.mark.slow
def test_two_processes_that_start_at_once_share_one_group(start_group: Start, tmp_path: Path) -> None:
    address = ray.get_runtime_context().gcs_address
    command = [sys.executable, "-c", textwrap.dedent(RIVAL), address, str(tmp_path / "rivals")]
    rivals = [
        subprocess.Popen([*command, token], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for token in "ab"
    ]
    for rival in rivals:
        assert rival.stdout is not None
        assert rival.stdout.readline() == "ready\n"
    for rival in rivals:
        assert rival.stdin is not None
        rival.stdin.write("go\n")
        rival.stdin.flush()
    said = [rival.communicate()[0].split() for rival in rivals]
    assert sorted(count for count, _ in said) == ["1", "2"]
    assert sorted(origin for _, origin in said) == ["NEW", "RUNNING"]
    again = start_group(Ledger, "rivals")
    assert set(again.seen()) == {"a", "b"}


class Needs:
    def __init__(self, what: str) -> None: ...

    @rayraft.command
    def change(self) -> None: ...


def test_constructor_error_fails_start_and_a_retry_can_bootstrap(start_group: Start) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=r"Needs cannot be created .*missing 1 required .*'what'"):
        start_group(Needs, "needs", nodes=1)
    assert names_of("needs") == []
    start_group(Needs, "needs", nodes=1, args=("this",)).change()


class Rolled:
    def __init__(self) -> None:
        self.id = uuid.uuid4().hex

    @rayraft.command
    def change(self) -> None: ...


def test_replicas_of_a_nondeterministic_constructor_are_equal(start_group: Start) -> None:
    rolled = start_group(Rolled, "rolled")
    rolled.change()
    rolled.cluster.wait_until_equal()


def purse(edited: bool = False) -> type:
    """Return a class as it is before or after its file was edited."""

    class Purse:
        total = 0

        @rayraft.command
        def add(self) -> int:
            self.total += 1
            return self.total

    before = Purse

    class Purse:  # type: ignore[no-redef]
        total = 0

        @rayraft.command
        def add(self) -> int:
            self.total += 10
            return self.total

    return Purse if edited else before


@pytest.mark.long
@pytest.mark.usefixtures("no_planned_snapshots")
def test_restart_with_edited_code_upgrades_the_class_but_replays_the_log_with_old_code(
    start_group: Start, caplog: pytest.LogCaptureFixture
) -> None:
    start_group(purse(), "edited", nodes=1).add()
    beside = start_group(purse(edited=True), "edited", nodes=1)
    assert "'edited' keeps running its stored code for Purse (version 0), which differs from yours (edited: add)" in (
        caplog.text
    )
    assert beside.add() == 2
    beside.cluster.shutdown()
    caplog.clear()
    with pytest.raises(rayraft.BadConfiguration, match=r"bootstrapped with the class .*Purse .*not Other"):
        start_group(Other, "edited", nodes=1)
    start_group(purse(edited=True), "edited", nodes=1, upgrade=False).cluster.shutdown()
    assert "keeps running its stored code" in caplog.text
    caplog.clear()
    again = start_group(purse(edited=True), "edited", nodes=1)
    assert "'edited' now runs the edited code of Purse (version 1; edited: add)" in caplog.text
    assert again.add() == 12
    again.cluster.shutdown()
    caplog.clear()
    assert start_group(purse(edited=True), "edited", nodes=1).add() == 22
    assert start_group(purse(), "edited", nodes=1, upgrade=True).add() == 23
    assert "(version 2; edited: add)" in caplog.text


def test_start_attaches_to_a_running_group_only_if_the_arguments_match(start_group: Start, tmp_path: Path) -> None:
    ledger = start_group(Ledger, "taken", nodes=1)
    ledger.deposit("ann", 3)
    assert start_group(Ledger, "taken", nodes=1).balance_of("ann") == 3
    found = rayraft.connect("taken")
    assert found.balance_of("ann") == 3
    assert dir(found) == dir(ledger)
    others: list[tuple[type, dict[str, Any], str]] = [
        (Other, {}, "is already running"),
        (Ledger, {"nodes": 3}, "is already running"),
        (Ledger, {"data_dir": tmp_path / "elsewhere"}, "another data directory"),
    ]
    for machine, options, words in others:
        with pytest.raises(rayraft.GroupExists, match=words):
            start_group(machine, "taken", **{"nodes": 1, **options})


def test_concurrent_starts_create_one_group(start_group: Start) -> None:
    handles: list[rayraft.Handle] = []
    errors: list[BaseException] = []

    def begin() -> None:
        try:
            handles.append(start_group(Ledger, "race"))
        except rayraft.RayraftError as error:
            errors.append(error)

    threads = [threading.Thread(target=begin) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=120)
    assert handles, errors
    handles[0].deposit("ann", 1)
    assert all(handle.balance_of("ann") == 1 for handle in handles)
    assert all(isinstance(error, rayraft.GroupExists) for error in errors)


class NoCommand:
    @rayraft.query
    def look(self) -> int:
        return 1


class Reserved:
    @rayraft.command
    def batch(self) -> None: ...


class Waits:
    @rayraft.command
    async def wait(self) -> None: ...


class Mapping(dict):  # type: ignore[type-arg]
    @rayraft.command
    def change(self) -> None: ...


@pytest.mark.parametrize("name", ["replace_after", "rebuild_after", "restart_after"])
def test_supervisor_delay_settings_must_be_positive_or_none(name: str) -> None:
    for wrong in (0, -1.0, float("nan")):
        with pytest.raises(rayraft.BadConfiguration, match=name):
            rayraft.Settings(**{name: wrong})
    assert getattr(rayraft.Settings(**{name: None}), name) is None


@pytest.mark.parametrize(
    ("machine", "options", "words"),
    [
        (Ledger, {"nodes": 2}, "nodes must be"),
        (Ledger, {"nodes": 0}, "nodes must be"),
        (Ledger, {"nodes": "3"}, "nodes must be"),
        (Ledger, {"nodes": 3.0}, r"nodes must be .*not 3\.0$"),
        (Ledger, {"nodes": 11}, r"nodes must be .*not 11$"),
        (Ledger, {"data_dir": "s3://bucket/bank"}, "data_dir must be a directory on the disks"),
        (Ledger, {"data_dir": Path("gs://bucket/bank")}, "data_dir must be a directory on the disks"),
        (Ledger, {"data_dir": None}, "data_dir must be a directory on the disks"),
        (Ledger, {"settings": {"election_timeout": 1.0}}, r"rayraft\.Settings"),
        (Ledger, {"name": "a/b"}, "name"),
        (Ledger, {"name": ""}, "name"),
        (Ledger, {"timeout_s": 0}, "timeout_s"),
        (Ledger, {"timeout_s": "3"}, "timeout_s must be a number of seconds or a timedelta, not '3'"),
        (Ledger, {"settings": rayraft.Settings(heartbeat_interval=2.0)}, "heartbeat_interval"),
        (Ledger, {"settings": rayraft.Settings(snapshot_entries=0)}, "snapshot_entries"),
        (Ledger, {"args": 3}, r"args must be a list or tuple .*args=\(value,\)"),
        (Ledger, {"args": "ab"}, "args must be a list or tuple"),
        (Ledger, {"kwargs": [1]}, "kwargs a dictionary"),
        (Ledger, {"args": (threading.Lock(),)}, "args cannot be pickled"),
        (Ledger, {"kwargs": {"lock": threading.Lock()}}, "kwargs cannot be pickled"),
        (Ledger(), {}, "expected a class"),
        (NoCommand, {}, "no method marked"),
        (Reserved, {}, "batch"),
        (Waits, {}, "plain method"),
        (Mapping, {}, "Mapping is a subclass of dict"),
    ],
)
def test_start_rejects_invalid_arguments_before_writing_anything(
    ray_cluster: None, tmp_path: Path, machine: Any, options: dict[str, Any], words: str
) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=words):
        rayraft.start(machine, **{"name": "bad", "data_dir": tmp_path, **options})
    assert not list(tmp_path.iterdir())


def test_connect_to_an_unknown_group_raises_no_such_group(ray_cluster: None) -> None:
    with pytest.raises(rayraft.NoSuchGroup, match="nobody"):
        rayraft.connect("nobody")


def test_start_rejects_a_data_dir_that_does_not_match_the_group(start_group: Start, tmp_path: Path) -> None:
    start_group(Ledger, "mine", nodes=1).cluster.shutdown()
    with pytest.raises(rayraft.WrongDirectory, match="mine"):
        start_group(Ledger, "yours", nodes=1, data_dir=tmp_path / "mine")
    with pytest.raises(rayraft.NoSuchGroup):
        rayraft.connect("yours")
    with pytest.raises(rayraft.BadConfiguration, match="directory of a single node"):
        start_group(Ledger, "mine", nodes=1, data_dir=tmp_path / "mine" / "node-1")
    with pytest.raises(rayraft.BadConfiguration, match=r"nodes=1, .*scale\(3\)"):
        start_group(Ledger, "mine", nodes=3)


FOUNDERS: dict[str, Any] = {"cluster_id": "c0ffee", "voters": (1, 2, 3)}


def sealed_disk(directory: Path, group: str, node: int) -> None:
    """Make the disk of a founder without starting its process."""
    identity = create_identity(directory, group=group, node_id=node, **FOUNDERS)
    RocksLogStore(directory / "log", identity.configuration, owner=identity.disk_id).close()
    seal(directory)


def test_start_completes_a_partially_finished_bootstrap(start_group: Start, tmp_path: Path) -> None:
    sealed_disk(tmp_path / "halfway" / "node-1", "halfway", 1)
    for node in (2, 3):
        create_identity(tmp_path / f"halfway/node-{node}", group="halfway", node_id=node, **FOUNDERS)
    ledger = start_group(Ledger, "halfway")
    assert ledger.deposit("ann", 1) == 1
    assert running_nodes(ledger) == [1, 2, 3]


@pytest.mark.slow
def test_group_resumes_from_swapped_node_directories(start_group: Start, tmp_path: Path) -> None:
    start_group(Ledger, "swapped").deposit("ann", 1)
    rayraft.connect("swapped").cluster.shutdown()
    root = tmp_path / "swapped"
    (root / "node-1").rename(root / "aside")
    (root / "node-2").rename(root / "node-1")
    (root / "aside").rename(root / "node-2")
    ledger = start_group(Ledger, "swapped")
    assert ledger.balance_of("ann") == 1
    assert running_nodes(ledger) == [1, 2, 3]


def test_a_directory_with_other_data_is_refused(start_group: Start, tmp_path: Path) -> None:
    (tmp_path / "photos" / "node-1").mkdir(parents=True)
    (tmp_path / "photos" / "node-1" / "cat.jpg").write_bytes(b"meow")
    with pytest.raises(rayraft.WrongDirectory, match=r"cat\.jpg"):
        start_group(Ledger, "photos", nodes=1)


@pytest.mark.long
def test_node_with_a_lost_disk_fails_and_the_majority_keeps_serving(start_group: Start, tmp_path: Path) -> None:
    ledger = start_group(Ledger, "one-lost")
    bank = Recorded(ledger)
    bank.deposit("ann", 7)
    ledger.cluster.shutdown()
    shutil.rmtree(tmp_path / "one-lost" / "node-2")
    ledger = start_group(Ledger, "one-lost")
    bank = bank.through(ledger)
    assert bank.balance_of("ann") == 7
    assert running_nodes(ledger) == [1, 3]

    def refused() -> NodeReport | None:
        found = ledger.cluster.reports()[2]
        return found if isinstance(found, NodeReport) and found.state is NodeState.FAILED else None

    bank.deposit("ann", 1)
    bank.assert_linearizable(at_least=3)
    lost = until(refused, what="the refusal of the lost disk")
    assert isinstance(lost.error, rayraft.LostDisk)
    assert "node-2" in str(lost.error)


def test_start_raises_if_a_majority_of_disks_is_lost(start_group: Start, tmp_path: Path) -> None:
    sealed_disk(tmp_path / "two-lost" / "node-3", "two-lost", 3)
    with pytest.raises(rayraft.LostDisk, match="node-1"):
        start_group(Ledger, "two-lost")


@pytest.mark.long
@pytest.mark.usefixtures("no_planned_snapshots")
def test_node_with_a_corrupt_log_fails_and_the_majority_keeps_serving(start_group: Start, tmp_path: Path) -> None:
    ledger = start_group(Ledger, "damaged")
    bank = Recorded(ledger)
    for _ in range(50):
        bank.deposit("ann", 1)
    ledger.cluster.shutdown()
    files = sorted((tmp_path / "damaged" / "node-3").rglob("*.sst")) or sorted(
        (tmp_path / "damaged" / "node-3").rglob("*.log")
    )
    data = bytearray(files[-1].read_bytes())
    data[len(data) // 3] ^= 0x40
    files[-1].write_bytes(data)
    ledger = start_group(Ledger, "damaged")
    bank = bank.through(ledger)
    assert bank.balance_of("ann") == 50
    bank.assert_linearizable(at_least=51)
    found = ledger.cluster.reports()[3]
    assert isinstance(found.error, rayraft.DamagedLog)
    assert "node-3" in str(found.error)
