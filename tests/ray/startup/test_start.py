"""Starting, resuming, finding and ending groups, and the errors for what is refused."""

import contextlib
import gc
import shutil
import stat
import subprocess
import sys
import textwrap
import threading
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.ray.admin.cluster import Origin
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup import stored_code
from rayraft.storage.guards.identity import create_identity, seal
from rayraft.storage.log.rocks_store import RocksLogStore
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger, assert_equal_states, running_nodes
from tests.support import until

Start = Callable[..., rayraft.Handle]


class Other:
    @rayraft.command
    def change(self) -> None: ...


FOUNDERS: dict[str, Any] = {"cluster_id": "c0ffee", "voters": (1, 2, 3)}


@pytest.mark.usefixtures("no_planned_snapshots")
def test_group_keeps_all_writes_across_restarts_as_its_disks_are_swapped_and_lost(
    start_group: Start, tmp_path: Path
) -> None:
    root, start = tmp_path / "resumes", partial(start_group, Ledger, "resumes", timeout=60)
    bank = Recorded(complete_a_partial_bootstrap(start, root))
    for amount in range(1, 21):
        bank.deposit("ann", amount)
    shutdown_leaves_every_command_on_every_disk(bank, root)
    resume_from_swapped_directories(start, bank, root)
    majority_serves_without_a_lost_disk(start, bank, root)
    recover_from_the_last_disk(start, bank, root)
    bank.assert_linearizable(at_least=26)


def complete_a_partial_bootstrap(start: Start, root: Path) -> rayraft.Handle:
    first, *_ = [create_identity(root / f"node-{n}", group=root.name, node_id=n, **FOUNDERS) for n in (1, 2, 3)]
    RocksLogStore(root / "node-1" / "log", first.configuration, owner=first.disk_id).close()
    seal(root / "node-1")
    ledger = start()
    assert ledger.deposit.remote("eve", 5).result(timeout=60) == 5
    assert_equal_states(ledger)
    assert running_nodes(ledger) == [1, 2, 3]
    return ledger


def shutdown_leaves_every_command_on_every_disk(bank: Recorded, root: Path) -> None:
    """That includes the last one, which needed only two of three."""
    reports = bank.cluster.status()
    before = max(found.replica.last_index for found in reports.values())
    bank.deposit("ann", 7)
    bank.cluster.shutdown()
    with pytest.raises(rayraft.NoSuchGroup, match="resumes"):
        rayraft.connect("resumes")
    for node, found in reports.items():
        path = root / f"node-{node}" / "log"
        store = RocksLogStore(path, found.identity.configuration, owner=found.identity.disk_id, create=False)
        assert store.last_index() > before, node
        store.close()


def resume_from_swapped_directories(start: Start, bank: Recorded, root: Path) -> None:
    def swap() -> None:
        for old, new in (("node-1", "aside"), ("node-2", "node-1"), ("aside", "node-2")):
            (root / old).rename(root / new)

    swap()
    for origin in (Origin.RESUMED, Origin.RUNNING):
        ledger = start()
        assert ledger.cluster.found.origin is origin
    assert bank.through(ledger).balance_of("ann") == 217
    assert_equal_states(ledger)
    ledger.cluster.shutdown()
    swap()


def majority_serves_without_a_lost_disk(start: Start, bank: Recorded, root: Path) -> None:
    shutil.rmtree(root / "node-2")
    ledger = start()
    assert bank.through(ledger).balance_of("ann") == 217
    assert running_nodes(ledger) == [1, 3]
    bank.through(ledger).deposit("ann", 1)

    def refused() -> NodeReport | None:
        found = ledger.cluster.status()[2]
        return found if isinstance(found, NodeReport) and found.state is NodeState.FAILED else None

    lost = until(refused, what="the refusal of the lost disk")
    assert isinstance(lost.error, rayraft.LostDisk)
    assert "node-2" in str(lost.error)
    ledger.cluster.shutdown()


def recover_from_the_last_disk(start: Start, bank: Recorded, root: Path) -> None:
    shutil.rmtree(root / "node-1")
    with pytest.raises(rayraft.LostDisk, match="node-1"):
        start()
    done = CliRunner().invoke(app, ["recover", "--yes", str(root)])
    assert done.exit_code == 0, done.output
    assert "MAY BE LOST" in done.output
    ledger = start(nodes=1)
    assert bank.through(ledger).balance_of("ann") == 218
    assert ledger.cluster.add_node(directory=root / "node-4") == 4
    bank.through(ledger).deposit("ann", 1)
    assert_equal_states(ledger)


def test_group_is_attached_to_only_with_matching_arguments_and_shuts_down_cleanly(
    start_group: Start, tmp_path: Path
) -> None:
    new_threads = threads_since(threading.enumerate(), "ends")
    ledger = start_group(Ledger, "ends", nodes=1, supervise=True)
    ledger.deposit("ann", 3)
    attach_only_with_matching_arguments(start_group, ledger, tmp_path)
    files_are_accessible_only_to_their_owner(tmp_path / "ends")
    shutdown_ends_calls_and_leaves_no_actor_or_lock(ledger, tmp_path / "ends")
    gc.collect()  # the handles that the steps have dropped
    until(lambda: not new_threads(), what="the end of every thread")
    data_dir_must_match_the_group(start_group, tmp_path / "ends")


def attach_only_with_matching_arguments(start_group: Start, ledger: rayraft.Handle, tmp_path: Path) -> None:
    assert start_group(Ledger, "ends", nodes=1).balance_of("ann") == 3
    found = rayraft.connect("ends")
    assert found.balance_of("ann") == 3
    assert dir(found) == dir(ledger)
    others: list[tuple[type, dict[str, Any], str]] = [
        (Other, {}, "is already running"),
        (Ledger, {"nodes": 3}, "is already running"),
        (Ledger, {"data_dir": tmp_path / "elsewhere"}, "another data directory"),
    ]
    for machine, options, words in others:
        with pytest.raises(rayraft.GroupExists, match=words):
            start_group(machine, "ends", **{"nodes": 1, **options})


def files_are_accessible_only_to_their_owner(root: Path) -> None:
    modes = {}
    for path in root.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the node is running
            modes[path] = stat.S_IMODE(path.stat().st_mode)
    assert (root / "node-1" / "log" / "rocksdb" / "CURRENT") in modes
    assert not {str(path): oct(mode) for path, mode in modes.items() if mode & 0o077}


def shutdown_ends_calls_and_leaves_no_actor_or_lock(ledger: rayraft.Handle, root: Path) -> None:
    assert "ends:supervisor" in names_of("ends")
    (found,) = ledger.cluster.status().values()
    other = rayraft.connect("ends")
    assert other.deposit("ann", 1) == 4
    ledger.cluster.shutdown()
    with pytest.raises(rayraft.ClientClosed):
        ledger.deposit("ann", 1)
    with pytest.raises(rayraft.CommandTimeout):
        other.options(timeout=1).deposit("ann", 1)
    assert names_of("ends") == []
    until(lambda: not Path(f"/proc/{found.pid}").exists(), what="the end of the process")
    RocksLogStore(root / "node-1" / "log", found.identity.configuration, owner=found.identity.disk_id).close()


def data_dir_must_match_the_group(start_group: Start, root: Path) -> None:
    with pytest.raises(rayraft.WrongDirectory, match="ends"):
        start_group(Ledger, "yours", nodes=1, data_dir=root)
    with pytest.raises(rayraft.NoSuchGroup, match="yours"):
        rayraft.connect("yours")
    with pytest.raises(rayraft.BadConfiguration, match="directory of a single node"):
        start_group(Ledger, "ends", nodes=1, data_dir=root / "node-1")
    with pytest.raises(rayraft.BadConfiguration, match=r"nodes=1, .*scale\(3\)"):
        start_group(Ledger, "ends", nodes=3)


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
    ledger = rayraft.start(Ledger, name="rivals", nodes=1, data_dir=sys.argv[2], supervise=False)
    print(ledger.mark(sys.argv[3]), ledger.cluster.found.origin.name, flush=True)
"""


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
    again = start_group(Ledger, "rivals", nodes=1)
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


class Rolled(Ledger):
    def __init__(self) -> None:
        super().__init__()
        self.id = uuid.uuid4().hex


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


@pytest.mark.usefixtures("no_planned_snapshots")
def test_restart_with_edited_code_upgrades_the_class_but_replays_the_log_with_old_code(
    start_group: Start, caplog: pytest.LogCaptureFixture
) -> None:
    start_group(purse(), "edited", nodes=1).add()
    with pytest.raises(rayraft.GroupExists, match=r"other code for Purse \(version 0; edited: add\).*upgrade=False"):
        start_group(purse(edited=True), "edited", nodes=1)
    beside = start_group(purse(edited=True), "edited", nodes=1, upgrade=False)
    assert beside.add() == 2
    beside.cluster.shutdown()
    caplog.clear()
    with pytest.raises(rayraft.BadConfiguration, match=r"bootstrapped with the class .*Purse .*not Other"):
        start_group(Other, "edited", nodes=1)
    start_group(purse(edited=True), "edited", nodes=1, upgrade=False).cluster.shutdown()
    assert "now runs the edited code" not in caplog.text

    # A second worker arrives after the first has resumed the group, but before it has upgraded it.
    upgrade, wait = rayraft.Cluster.upgrade, stored_code.wait_until_resumed
    is_waiting, late_starts = threading.Event(), []

    def wait_for_the_first_worker(name: str) -> None:
        is_waiting.set()
        wait(name)

    def upgrade_after_another_start(cluster: rayraft.Cluster, cls: type, **options: Any) -> int:
        late_starts.append(pool.submit(start_group, purse(edited=True), "edited", nodes=1))
        until(is_waiting.is_set)
        return upgrade(cluster, cls, **options)

    with ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
        patch.setattr(stored_code, "wait_until_resumed", wait_for_the_first_worker)
        patch.setattr(rayraft.Cluster, "upgrade", upgrade_after_another_start)
        again = start_group(purse(edited=True), "edited", nodes=1)
        (late,) = late_starts
        late.result()
    assert "'edited' now runs the edited code of Purse (version 1; edited: add)" in caplog.text
    assert again.add() == 12
    again.cluster.shutdown()
    caplog.clear()
    assert start_group(purse(edited=True), "edited", nodes=1).add() == 22
    assert start_group(purse(), "edited", nodes=1, upgrade=True).add() == 23
    assert "(version 2; edited: add)" in caplog.text


def test_concurrent_starts_create_one_group_whose_replicas_are_equal(start_group: Start) -> None:
    handles: list[rayraft.Handle] = []
    errors: list[BaseException] = []

    def begin() -> None:
        try:
            handles.append(start_group(Rolled, "race"))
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
    assert_equal_states(handles[0])  # although the constructor is not deterministic


class NoCommand:
    @rayraft.query
    def look(self) -> int:
        return 1


class Private:
    @rayraft.command
    def _batch(self) -> None: ...


class Yields:
    @rayraft.command
    def items(self) -> Any:
        yield 1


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
        (Ledger, {"timeout": 0}, "timeout"),
        (Ledger, {"timeout": "3"}, "timeout must be a number of seconds or a timedelta, not '3'"),
        (Ledger, {"settings": rayraft.Settings(heartbeat_interval=2.0)}, "heartbeat_interval"),
        (Ledger, {"settings": rayraft.Settings(snapshot_entries=0)}, "snapshot_entries"),
        (Ledger, {"args": 3}, r"args must be a list or tuple .*args=\(value,\)"),
        (Ledger, {"args": "ab"}, "args must be a list or tuple"),
        (Ledger, {"kwargs": [1]}, "kwargs a dictionary"),
        (Ledger, {"args": (threading.Lock(),)}, "args cannot be pickled"),
        (Ledger, {"kwargs": {"lock": threading.Lock()}}, "kwargs cannot be pickled"),
        (Ledger(), {}, "expected a class"),
        (NoCommand, {}, "has no command"),
        (Private, {}, "_batch cannot be a command"),
        (Yields, {}, "plain method"),
        (Mapping, {}, "Mapping is a subclass of dict"),
    ],
)
def test_start_rejects_invalid_arguments_before_writing_anything(
    tmp_path: Path, machine: Any, options: dict[str, Any], words: str
) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=words):
        rayraft.start(machine, **{"name": "bad", "data_dir": tmp_path, **options})
    assert not list(tmp_path.iterdir())


def test_new_group_cannot_have_an_even_number_of_nodes(start_group: Start, tmp_path: Path) -> None:
    """An existing one can, so `start` needs Ray to tell."""
    with pytest.raises(rayraft.BadConfiguration, match="nodes must be"):
        start_group(Ledger, "even", nodes=2)
    assert not list(tmp_path.iterdir())


def test_a_directory_with_other_data_is_refused(start_group: Start, tmp_path: Path) -> None:
    (tmp_path / "photos" / "node-1").mkdir(parents=True)
    (tmp_path / "photos" / "node-1" / "cat.jpg").write_bytes(b"meow")
    with pytest.raises(rayraft.WrongDirectory, match=r"cat\.jpg"):
        start_group(Ledger, "photos", nodes=1)
