"""Write small stored groups with the code of a release, each with a file that says what must be found in it.

Run this in a checkout of that release, into which this folder was copied. The contributor notes have the commands.
It only uses the public interface, as a user's program would.
"""

import json
import lzma
import os
import pickle
import shutil
import subprocess
import sys
import tarfile
import time
import urllib.error
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock

import cloudpickle
import ray

import rayraft
from tests.releases.calls import HERE, PROGRAMS, commit, keys_of, outcome_of, shown

WORK = Path("/tmp/rayraft-releases")  # stored links contain this path, so it is always the same
NOT_DATA = ("LOG", "LOCK")  # RocksDB's own log, and an empty file that it locks
COMMIT = commit()
OUT = HERE / COMMIT[:7]
QUERIES: dict[str, list[tuple[str, tuple[Any, ...]]]] = {
    "KeyValue": [("scan", ()), ("count", ())],
    "Ledger": [("everything", ()), ("balance", ("ann",))],
    "Shop": [("show", ())],
    "Diary": [("everything", ()), ("good", ())],
    "Pictures": [("everything", ())],
    "Offers": [("everything", ())],
    "Weights": [("everything", ())],
    "Desk": [("everything", ())],
    "Board": [("everything", ()), ("scan", ())],
    "Coordinator": [("overview", ()), ("scan", ()), ("answers", (["m/1/a#1", "m/2/b#1", "m/2/b#2"],))],
}


class Group:
    """A group that is being written. It makes one call at a time, and records what each returned or raised."""

    def __init__(self, name: str, machine: type, **options: Any) -> None:
        self.name, self.machine = name, machine
        self.home = WORK / name
        self.outcomes: list[str] = []
        self.start(**options)

    def start(self, *, backup: Path | None = None, **options: Any) -> None:
        options |= {"name": self.name, "data_dir": self.home / "data", "allow_colocated": True, "supervise": False}
        self.handle = rayraft.restore(backup, **options) if backup else rayraft.start(self.machine, **options)

    def __call__(self, method: str, *args: Any, **kwargs: Any) -> None:
        call = getattr(self.handle, method)
        self.outcomes.append(outcome_of(lambda: call(*args, **kwargs)))

    def snapshot(self) -> None:
        failed = self.handle.cluster.take_snapshot() and self.handle.cluster.take_snapshot(120)  # on a busy machine
        assert not failed, failed

    def keep(self, about: str, sample: str = "") -> None:
        """End the processes as a crash would. Keep their disks, and record what must be found there."""
        expected = describe(self.handle, self.machine.__name__) | {"outcomes": self.outcomes}
        keep(self.name, sample or self.name, about, expected)

    def backup(self, name: str, about: str) -> None:
        path = WORK / f"{name}.backup"
        self.handle.cluster.backup(path)
        shutil.copy(path, OUT)
        write_json(name, {"about": about} | describe(self.handle, self.machine.__name__))


def describe(handle: rayraft.Handle, machine: str) -> dict[str, Any]:
    """Return the group's status when no call is under way."""
    cluster = handle.cluster
    time.sleep(2)  # clients that end tell the group, which adds an entry to the log
    digests = cluster.wait_until_equal()
    members = cluster.configuration()
    report = cluster.status()[cluster.leader()]
    return {
        "class": machine,
        "logs_packages": hasattr(rayraft, "ReplayRefused") and not hasattr(rayraft, machine),
        "version": report.version,
        "methods": dict(sorted(report.methods.items())),
        "voters": list(members.voters),
        "learners": list(members.learners),
        "witnesses": list(members.witnesses),
        "preferred": list(members.preferred),
        "digests": {node: digest for node, (_, digest) in sorted(digests.items())},
        "answers": [[method, list(args), shown(getattr(handle, method)(*args))] for method, args in QUERIES[machine]],
    }


def keep(group: str, sample: str, about: str, expected: dict[str, Any]) -> None:
    """As `Group.keep`."""
    processes = [report.pid for report in rayraft.connect(group).cluster.status().values()]
    for actor in ray.util.list_named_actors(all_namespaces=True):
        if actor["name"].startswith(f"{group}:"):
            ray.kill(ray.get_actor(actor["name"], namespace=actor["namespace"]), no_restart=True)
    while any(Path(f"/proc/{process}").exists() for process in processes):
        time.sleep(0.1)
    path = OUT / f"{sample}.tar.xz"
    with lzma.open(path, "wb", preset=9) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(WORK / group, arcname=".", filter=_slim)
    write_json(sample, {"about": about, "group": group, "stored_at": str(WORK / group)} | expected)


def command_line(*arguments: object) -> str:
    return subprocess.check_output([sys.executable, "-m", "rayraft.cli", *map(str, arguments)], text=True)


def _slim(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
    file.uid = file.gid = 0
    file.uname = file.gname = ""
    return None if Path(file.name).name.partition(".")[0] in NOT_DATA else file


def write_json(name: str, expected: dict[str, Any]) -> None:
    expected = {"commit": COMMIT, "python": list(sys.version_info[:2]), **expected}
    (OUT / f"{name}.json").write_text(json.dumps(expected, indent=1, ensure_ascii=True) + "\n")
    print(f"{name}: {sum(file.stat().st_size for file in OUT.glob(name + '.*')) / 1000:.0f} kB", flush=True)


# --- the groups -------------------------------------------------------------------------------------------------------


def keyvalue_log() -> None:
    kv = Group("keyvalue-log", rayraft.KeyValue, nodes=1)
    plain = {"text": "grüße", "number": -3, "half": 0.5, "none": None, "bytes": b"\0\xff", "yes": True}
    for key, value in plain.items():
        kv("put", key, value)
    kv("put", "flat", [1, "two", None])
    kv("put", "nested", {"a": [1, {"b": (2, 3)}], 4: {5, 6}})
    kv("put", "large", 2**70)
    kv("put", "surrogate", "\ud800")
    kv("put", "moment", datetime(2024, 2, 29, tzinfo=UTC))
    kv("put", "price", Decimal("1.10"))
    kv("put", "function", len)
    kv("put", "blob", b"beside the tables" * 500)
    kv("put", key="by name", value=1)
    kv("put", 7, "no string")
    kv("put", "too few")
    kv("put_many", {"m1": 1, "m2": [2], "text": "replaced"})
    kv("put_many", {"m3": 3, 4: "no string"})
    kv("delete", "m1")
    kv("delete", "m1")
    kv("compare_and_swap", "number", -3, 4)
    kv("compare_and_swap", "number", -3, 5)
    kv("compare_and_swap", "new", None, "made")
    kv("compare_and_swap", "none", None, "was None")
    kv("increment", "number")
    kv("increment", "count", 10)
    kv("increment", "count", by=-0.5)
    kv("increment", "text")
    with suppress(TypeError), kv.handle.batch() as batch:
        results = [batch.put("b1", 1), batch.increment("b1", 2), batch.increment("text"), batch.delete("b1")]
    kv.outcomes += [outcome_of(result.result) for result in results]
    kv.keep("every command of KeyValue, also with arguments that it refuses; no snapshot; the process was killed")


def keyvalue_extended() -> None:
    kv = Group("keyvalue-extended", rayraft.KeyValue, nodes=1)
    for _ in range(150):
        kv("increment", "count")
    kv.keep("the write-ahead log was extended, and ends with zeros; the process was killed")


def keyvalue_snapshot() -> None:
    settings = rayraft.Settings(digest_entries=10, snapshot_trailing=5)
    kv = Group("keyvalue-snapshot", rayraft.KeyValue, settings=settings)
    for number in range(30):
        kv("put", f"key-{number % 20:02}", [number])
    kv("put", "nested", {"a": (1, [2])})
    others = [rayraft.connect(kv.name) for _ in range(3)]  # sessions whose last replies are in the snapshot
    kv.outcomes += [
        outcome_of(lambda: others[0].increment("count", 5)),
        outcome_of(lambda: others[1].increment("key-01")),
        outcome_of(lambda: others[2].delete("key-00")),
    ]
    kv.snapshot()
    for number in range(25):
        kv("increment", f"count-{number % 3}", number)
    kv("delete", "key-02")
    kv.keep("three nodes; a snapshot, a log behind it, and comparisons of the states in the log")
    kv.start(settings=settings)
    kv.backup("backup-keyvalue", "a backup of the group keyvalue-snapshot")
    path = WORK / "backup-keyvalue.backup"
    commands = (("status", kv.name), ("backup", kv.name, path), ("backup-info", path))
    said = {command[0]: keys_of(json.loads(command_line(*command, "--json"))) for command in commands}
    (OUT / "json-output.json").write_text(json.dumps(said, indent=1) + "\n")
    kv.handle.cluster.shutdown()


class Actor:
    pass


def keyvalue_values() -> None:
    """Store an object of each kind in the public interface that can be pickled."""
    kv = Group("keyvalue-values", rayraft.KeyValue, nodes=1)
    errors = [getattr(rayraft, name) for name in rayraft.__all__ if name[0].isupper()]
    errors = [error for error in errors if isinstance(error, type) and issubclass(error, Exception)]
    for error in errors:
        kv("put", error.__name__, error("a message"))
    kv("put", "settings", rayraft.Settings(snapshot_entries=5, client=rayraft.ClientConfig()))
    kv("put", "placement", rayraft.Placement(machines=("m1",)))
    store = rayraft.KeyValue()
    store.put("b", 2)
    store.put("a", 1)
    kv("put", "store", store)
    kv("put", "configuration", kv.handle.cluster.configuration())
    kv("put", "handle", kv.handle)
    kv("put", "names", [getattr(rayraft, name) for name in rayraft.__all__])  # what a user's function may refer to
    kv("delete", "names")
    kv("put", "actor", ray.remote(num_cpus=0)(Actor).remote())
    kv("delete", "actor")
    kv.keep("a log whose commands have objects of rayraft's own public classes")


def members() -> None:
    kv = Group("members", rayraft.KeyValue)
    kv("put", "before", 3)
    cluster = kv.handle.cluster
    assert cluster.add_node(directory=kv.home / "elsewhere" / "fourth") == 4
    kv("put", "four", 4)
    cluster.remove_node(2)
    kv("put", "after", 3)
    assert cluster.add_node(learner=True) == 5
    cluster.prefer_leader(3)
    kv("put", "preferred", 3)
    kv.keep("node 4 joined in a directory elsewhere, node 2 was removed, node 5 learns, node 3 is preferred as leader")


def witness() -> None:
    kv = Group("witness", rayraft.KeyValue, witnesses=1, settings=rayraft.Settings(snapshot_trailing=2))
    for number in range(10):
        kv("put", f"key-{number}", number)
    kv.snapshot()
    kv("put", "last", None)
    kv.keep("two nodes that store the data and a witness; a snapshot and a log")


def recovered() -> None:
    kv = Group("recovered", rayraft.KeyValue)
    kv("put", "before", 3)
    kv.handle.cluster.shutdown()
    for lost in (1, 2):
        shutil.rmtree(kv.home / "data" / f"node-{lost}")
    command_line("recover", kv.home / "data", "--yes")
    kv.start(nodes=1)
    kv("put", "after", 1)
    kv.keep("two of three disks were lost, and `rayraft recover` went on from the third")


def ledger() -> None:
    import ledger as module

    open_to = (module.Rank.PLAIN, module.Rank.GOLD)
    first = Group("ledger", module.Ledger, nodes=1, args=("First",), kwargs={"open_to": open_to})
    change_ledger(first, module)
    first.keep("a class of a module, found by import, with dataclasses, enums and errors of its own; no snapshot")
    settings = rayraft.Settings(snapshot_trailing=0)
    second = Group("ledger-snapshot", module.Ledger, nodes=1, args=("Second",), settings=settings)
    change_ledger(second, module)
    second.snapshot()
    change_ledger(second, module)
    second.keep("the same with a snapshot and a log behind it")


def change_ledger(group: Group, module: Any) -> None:
    group("open", module.Account("ann", home=module.Place("Ulm", "Main")))
    group("open", module.Account("bob", rank=module.Rank.GOLD))
    group("book", "ann", module.Booking(module.Kind.DEPOSIT, 100, ("salary",)))
    group("book", "ann", module.Booking(module.Kind.WITHDRAWAL, 130))
    group("book", owner="ann", booking=module.Booking(module.Kind.WITHDRAWAL, 30))
    group("move", "ann", "bob", 20)
    group("move", "ann", "eve", 20)
    group("move", "ann", "bob", 500)


def shop() -> None:
    module = WORK / "modules" / "shop.py"
    shutil.copy(PROGRAMS / "shop-1" / "shop.py", module)
    import shop as first

    old = Group("shop", first.Shop, nodes=1, args=("ann",))
    old("put_in", first.Item("hat", first.Size.SMALL, 9.99), 2)
    old("put_in", first.Item("hat", first.Size.LARGE, 12.5))
    old("sell", "hat", first.Size.SMALL)
    old("sell", "coat", first.Size.SMALL)
    shutil.copy(PROGRAMS / "shop-2" / "shop.py", module)
    del sys.modules["shop"]
    shutil.rmtree(module.parent / "__pycache__", ignore_errors=True)
    import shop as second

    assert second is not first
    old.outcomes.append(outcome_of(lambda: old.handle.cluster.upgrade(second.Shop)))
    old.handle, old.machine = rayraft.connect("shop"), second.Shop
    change_shop(old, second)
    old.keep(
        "a class of a module that was edited, and the group upgraded to it; commands before and after; no snapshot"
    )
    old.start(nodes=1)
    old.backup("backup-shop", "a backup of the group shop, whose class was upgraded")
    old.snapshot()
    change_shop(old, second)
    old.keep("the same with a snapshot and a log behind it", "shop-snapshot")
    new = Group("restored", second.Shop, backup=WORK / "backup-shop.backup", nodes=1)
    change_shop(new, second)
    new.keep("started from a backup of the group shop")


def change_shop(group: Group, module: Any) -> None:
    group("put_in", module.Item("coat", module.Size.HUGE, 9900))
    group("sell", "hat", module.Size.LARGE)
    group("sell", "hat", module.Size.LARGE)
    group("take_back")


def script() -> None:
    program = shutil.copy(PROGRAMS / "script" / "diary.py", WORK)
    for group in ("diary", "diary-snapshot"):
        data = WORK / group / "data"
        said = subprocess.check_output([sys.executable, program, group, data], text=True)
        expected = describe(rayraft.connect(group), "Diary") | {"outcomes": said.splitlines()}
        keep(group, group, "a class of a script, and values of its classes, by value", expected)


def skipped(name: str = "skipped") -> None:
    import pictures as module

    group = Group(name, module.Pictures, nodes=1)
    group("shrink", "a.png")
    broken = group.handle.shrink.remote("broken.png")
    while not any(getattr(report.replica, "stuck", None) for report in told(group)):
        time.sleep(0.5)
    group.handle.cluster.skip_command()
    group.outcomes.append(outcome_of(lambda: broken.result(timeout_s=60)))
    group("shrink", "b.png")
    group.keep("a command that ended the process again and again was skipped by an operator")


def held() -> None:
    """Omit the snapshot after the skip, so that a node replays the hold and the repair."""
    with mock.patch.object(rayraft.Cluster, "take_snapshot"):
        skipped("held")


def later() -> None:
    import offers as module

    group = Group("later", module.Offers, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    group("offer", "for years", 1e8)
    group("offer", "for a moment", 0.1)
    while "for a moment" in group.handle.everything()[0]:
        time.sleep(0.1)
    group.snapshot()
    group("offer", "for more years", 2e8)
    group("offer", "for nobody", 1e8)
    group("accept", "for nobody")
    group.keep("calls that are still to be made, in a snapshot and in the log behind it")


def board() -> None:
    import board as module

    group = Group("board", module.Board, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    group("sit", "window", "m/1/a")
    group("sit", "door", "m/2/b")
    group("leave", "door")
    group.snapshot()
    group("sit", "stove", "m/1/a")
    group("sit", "door", "m/2/b")
    group.keep("changes of a feed, tokens, and calls for the end of processes, in a snapshot and in the log behind it")


def watched() -> None:
    kv = Group("watched", rayraft.KeyValue, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    kv("put", "before", 1)
    kv("follow")
    for turn in (1, 2):
        kv("put", "changed", [2], ttl=1e8)
        kv("put", "of a process", 3, owned="m/1/a")
        kv("version", "changed")
        kv("put_if", "changed", "new", version=1)
        kv("put_if", "changed", "newer", version=2)
        kv("delete", "before")
        if turn == 1:
            kv.snapshot()
    kv.keep("a store with a watch, keys that end, and versions; a snapshot and a log behind it")


def coordination() -> None:
    group = Group("coordination", rayraft.Coordinator, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    for turn in (1, 2):
        for process in ("m/1/a", "m/2/b"):
            group("acquire", f"lock/{turn}", f"{process}#{turn}")
            group("acquire", f"semaphore/{turn}", f"{process}#1{turn}", size=3, amount=2, ttl=1e8)
            group("acquire", f"election/{turn}", f"{process}#2{turn}", value={"from": process})
            group("meet", f"barrier/{turn}", f"{process}#3{turn}", 3)
        group("put", f"queue/{turn}", f"m/1/a#4{turn}", ["first", {"second": 2}, None])
        group("take", f"queue/{turn}", f"m/1/a#5{turn}")
        group("take", f"queue/{turn}", f"m/1/a#6{turn}", keep=False)
        group("take", f"queue/{turn}", f"m/2/b#5{turn}", finished=[f"m/1/a#5{turn}"])
        group("take", f"queue/{turn}", f"m/2/b#6{turn}")
        group("plan", f"progress/{turn}", ["a", ("b", 2), 3])
        group("work", f"progress/{turn}", f"m/1/a#7{turn}")
        group("work", f"progress/{turn}", f"m/2/b#7{turn}", finished=[f"m/1/a#7{turn}"])
        group("put", f"queue/{turn}", f"m/1/a#9{turn}", ["named", "later"], ids=["named", f"later {turn}"], delay=1e8)
        group("put", f"queue/bad {turn}", f"m/1/a#9{turn}", ["bad", "worse"])
        for attempt in range(4):
            group("take", f"queue/bad {turn}", f"m/1/a#9{turn}{attempt}", attempts=3)
            group("fail", f"m/1/a#9{turn}{attempt}", "it broke")
        group("plan", f"progress/{turn}", [3, "c"], "a list", 2)
        group("count_down", f"latch/{turn}", 3)
        group("pass_by", f"latch/{turn}", f"m/2/b#8{turn}", 3)
        if turn == 1:
            group.snapshot()
    group("leave", "m/1/a#1")
    group("renew", "m/1/a#11", 1e7)
    group("withdraw", "m/2/b#22")
    group.keep("locks, queues, batch jobs and meetings, held and waited for, in a snapshot and in the log behind it")


def runs() -> None:
    from rayraft.workflows.outcomes import pack_error  # older commits have no runs

    @rayraft.step(retries=1)
    def load(day: str) -> str:
        return f"{day} {rayraft.this_step().attempt}"

    def nightly(day: str) -> Any:
        rayraft.sleep(days=1)
        return rayraft.wait([load.remote(day)]), rayraft.receive()

    code = cloudpickle.dumps((nightly, ("monday",), {}))
    group = Group("runs", rayraft.Coordinator, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    for turn in (1, 2):
        for number, run in enumerate(("done", "failed", "asleep", "waits", "cancelled", "at work")):
            name, ticket = f"{run} {turn}", f"m/1/a#{turn}{number}"
            group("join_run", "flow/runs", ticket, name, 1e9, code)
            group("record_step", ticket, ":1", "load('monday')", b"a mark", True, pickle.dumps("monday 1"))
            group("join_run", "flow/runs", f"m/2/b#{turn}{number}", name, 1e9)
        group("adopt_run", "flow/runs", f"m/3/c#{turn}", f"m/1/a#{turn}5", 1e9)
        error = pack_error(urllib.error.HTTPError("here", 404, "Not Found", {}, None))
        group("record_step", f"m/3/c#{turn}", ":2", "fetch()", b"a mark", False, error)
        group("end_run", f"m/1/a#{turn}0", True, pickle.dumps("all"))
        group("end_run", f"m/1/a#{turn}1", False, pickle.dumps(OSError("it broke")), "OSError: it broke", [":1"])
        group("pause_run", f"m/1/a#{turn}2", 2e9, False, 1e9)
        group("pause_run", f"m/1/a#{turn}3", None, True, 1e9)
        group("drop", "flow/runs", [f"cancelled {turn}"])
        group("begin_run", f"for workers {turn}", code, 1e9)
        group("send_to_run", f"at work {turn}", pickle.dumps("approved"))
        if turn == 1:
            group.snapshot()
    group("retry", "flow/runs", ["failed 1"])
    group("send_to_run", "waits 1", pickle.dumps("approved"))
    group.keep("runs of functions in each of their states, in a snapshot and in the log behind it")


def workflows() -> None:
    import orders as module

    module.WRITING.touch()
    group = Group("workflows", rayraft.Coordinator, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    calls = {"sequential": ("tea", 10), "concurrent": (), "failing": (), "note": ("done",)}
    started = [rayraft.Flow(group.handle, name, getattr(module, name), *args).start() for name, args in calls.items()]
    started[1].send("first")
    while any(run["state"] in ("waiting", "working") and run["steps"] < 6 for run in group.handle.runs().values()):
        time.sleep(0.5)
    module.WRITING.unlink()
    for actor in ray.util.list_named_actors(all_namespaces=True):  # their commands would follow the snapshot
        if actor["name"].startswith("workflows:worker"):
            ray.kill(ray.get_actor(actor["name"], namespace=actor["namespace"]), no_restart=True)
    time.sleep(5)
    group.snapshot()
    group("leave", "m/1/a#1")
    expected = describe(group.handle, "Coordinator") | {"outcomes": group.outcomes, "has_other_clients": True}
    keep(group.name, group.name, "real workflow runs that wait, have failed or are done: see programs/orders", expected)


def families() -> None:
    import families as module

    module.WRITING.touch()
    group = Group("families", rayraft.Coordinator, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    coord, has_patches = group.handle, hasattr(rayraft, "patched")

    def await_runs(state: str, steps: int, *names: str) -> None:
        for name in names:
            while (status := rayraft.Flow(coord, name).status())["state"] != state or status["steps"] < steps:
                time.sleep(0.5)

    for name in ("parent", "window", "failing", "cancelled"):
        rayraft.Flow(coord, name, getattr(module, name), coord).start()
    for name in ("witness", "tasks", *["patching"] * has_patches):
        rayraft.Flow(coord, name, getattr(module, name)).start()
    schedule = rayraft.Schedule(coord, "report", "0 * * * *", module.report, "sales").start()
    await_runs("resting", 1, "parent/0", "parent/1", "window/0", "cancelled", *["patching"] * has_patches)
    rayraft.Flow(coord, "window/0").send("first")
    rayraft.Flow(coord, "cancelled").cancel()
    await_runs("resting", 1, "window/1", "window/2")
    await_runs("cancelled", 2, "cancelled")
    await_runs("failed", 1, "failing")
    time.sleep(5)  # the others are suspended if this release can do that
    module.WRITING.unlink()
    for actor in ray.util.list_named_actors(all_namespaces=True):  # their commands would follow the snapshot
        if actor["name"].startswith("families:worker"):
            ray.kill(ray.get_actor(actor["name"], namespace=actor["namespace"]), no_restart=True)
    time.sleep(5)
    group.snapshot()
    group("leave", "m/1/a#1")
    runs = {name: [status["state"], status["steps"]] for name, status in coord.runs().items()}
    expected = {"outcomes": group.outcomes, "has_other_clients": True, "runs": runs, "tick": str(schedule.next_run())}
    about = "parents, children, a cleanup, tasks and a schedule: see programs/families"
    keep(group.name, group.name, about, describe(coord, "Coordinator") | expected)


def worker_pools() -> None:
    code = cloudpickle.dumps((len, ("monday",), {}))
    group = Group("worker-pools", rayraft.Coordinator, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    for turn in (1, 2):
        for pool in (f"open {turn}", f"closed {turn}", f"lost {turn}"):
            group("open_pool", pool, 1e9)
            group("begin_run", f"later in {pool}", code, 1e9, 2e9, pool)
        for run in ("at work", "waits"):
            group("begin_run", f"{run} {turn}", code, 1e9, 0.0, f"open {turn}")
        generations = {pool: summary["generation"] for pool, summary in group.handle.worker_pools().items()}
        group("serve_pool", "flow/runs", f"m/1/a#{turn}", f"open {turn}", 1e9, generations[f"open {turn}"])
        group("close_pool", f"closed {turn}", generations[f"closed {turn}"])
        group("open_pool", f"open {turn}", 1e9, [f"lost {turn}"])
        group("serve_pool", "flow/runs", f"m/2/b#{turn}", f"lost {turn}", 1e9, generations[f"lost {turn}"])
        if turn == 1:
            group.snapshot()
    group.keep("worker pools that are open, closed or replaced, in a snapshot and in the log behind it")


def inputs() -> None:
    code = cloudpickle.dumps((len, ("monday",), {}))
    group = Group("inputs", rayraft.Coordinator, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    for turn in (1, 2):
        parent, child, ticket, taker = f"parent {turn}", f"child {turn}", f"m/1/a#{turn}1", f"m/1/a#{turn}2"
        group("put", "queue/jobs", f"m/1/a#{turn}0", ["job"], ids=[f"id {turn}"])
        group("take", "queue/jobs", taker)
        group("finish", taker)
        fenced = group.handle.options(fence=f"lock {turn}:7")
        group.outcomes.append(shown(fenced.count_down("latch/fenced", 3)))

        group("join_run", "flow/runs", ticket, parent, 1e9, code)
        group("record_step", ticket, "~holding:keys::1", "arrival", b"", True, b"")
        group("begin_run", child, code, 1e9, 2e9, "", (b"", False, 0.0, ticket, True))
        for key, receiver in (":1", parent), (":2", child):
            group("send_from_run", ticket, receiver, pickle.dumps("hello"), key, "send()", b"a mark", b"")
        group("forget_run", child)

        group("join_run", "flow/runs", taker, f"taker {turn}", 1e9, code)
        group("record_step", taker, ":1", "get('queue/far')", b"a mark", True, b"")
        group("release_at", taker, ":1", b"finished", "finish", (f"copy {turn}", "far", b"a job"))
        group("pause_run", taker, 2e9, False, 1e9)
        group("forget_run", f"taker {turn}")
        group("restore_job", "queue/returned", turn, "job", 1)

        group("open_pool", f"lost {turn}", 1e9)
        for run in ("stays", "leaves"):
            group("begin_run", f"{run} {turn}", code, 1e9, 2e9, f"lost {turn}")
        group("pause_pool", f"lost {turn}")
        group("leave_pool", f"lost {turn}", "new", f"leaves {turn}", True)
        if turn == 1:
            group.snapshot()
    about = "times of job IDs and fences, senders of messages, outgoing jobs and paused pools, in a snapshot and a log"
    group.keep(about)


class Shard(Group):
    """The only group of a spread object. Its directory lies deeper, so ``data`` is a link to it."""

    def start(self, **options: Any) -> None:
        whole = self.home / "whole"
        rayraft.start(self.machine, name="spread", shards=1, data_dir=whole, supervise=False, **options)
        (self.home / "data").symlink_to("whole/shard-0")
        self.handle = rayraft.connect(self.name)


def spread() -> None:
    group = Shard("spread#0", rayraft.KeyValue, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    group("put", "{ann}/age", 7)
    group.snapshot()
    group("put_many", {"{ann}/age": 8, "b": 2})
    group.keep("a group of an object that is spread over several, with a snapshot and a log behind it", "spread")


def resharded() -> None:
    """Keys have gone to two more groups, which share a host, and come back."""
    group = Shard("spread#0", rayraft.KeyValue, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    whole = rayraft.connect("spread")
    whole.options(in_parts=True).put_many({f"key-{number}": number for number in range(20)})
    whole.cluster.reshard(3)
    whole.put("key-3", "new")
    whole.cluster.reshard(1)
    group.snapshot()
    group("put", "key-4", "last")
    group.keep("a group of a spread object, from which keys have gone and come back", "resharded")


def crawl() -> None:
    """A state on disk, with its backup and its archive. `test_disk_and_archive.py` opens it."""
    from crawl import Crawl

    group = Group("crawl", Crawl, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    group("fill")
    group("visit", "before the snapshot")
    group.snapshot()
    group.start(nodes=1, archive=group.home / "archive")
    group("visit", "after the snapshot")
    group.handle.cluster.shutdown()  # a resumed group records the launch that may upload
    group.start(nodes=1)
    for _ in range(300):  # enough records for a bundle
        group.handle.options(durability="archive").visit("again")
    cluster = group.handle.cluster
    cluster.backup(group.home / "backup")
    expected = {"everything": shown(group.handle.everything()), "digest": cluster.wait_until_equal()[1][1]}
    cluster.flush_archive()
    keep("crawl", "crawl", "a state on disk, with its backup and its archive", expected)
    (OUT / "crawl.tar.xz").rename(OUT / "crawl.txz")


def paused() -> None:
    group = Group("paused", rayraft.Coordinator, nodes=1, archive=WORK / "paused-archive")
    group("begin_run", "inherited", b"code", 1e9)
    group.handle.cluster.shutdown()
    shutil.rmtree(group.home)
    with mock.patch("rayraft.ray.startup.group.resume_workers"):  # their commands would be in the log too
        group.start(backup=WORK / "paused-archive", nodes=1)
    group("begin_run", "its own", b"code", 1e9)
    group.keep("a copy that was restored from an archive, with a paused run")


def expiring() -> None:
    """A `DiskKeyValue` with timers in its snapshot and in its log. `test_disk_and_archive.py` opens it."""
    kv = Group("expiring", rayraft.DiskKeyValue, nodes=1, settings=rayraft.Settings(snapshot_trailing=0))
    with kv.handle.batch() as batch:
        for number in range(600):  # more than the write buffer holds
            batch.put(f"key {number}", number, ttl=1e8 + number)
    kv.snapshot()
    kv("put", "key 0", "kept")
    kv("put", "later", 1, ttl=1e8)
    expected = {"count": kv.handle.count(), "digest": kv.handle.cluster.wait_until_equal()[1][1]}
    keep("expiring", "expiring", "keys with TTLs in a store on disk", expected)
    (OUT / "expiring.tar.xz").rename(OUT / "expiring.txz")


def weights() -> None:
    from weights import Weights

    settings = rayraft.Settings(digest_entries=5, snapshot_trailing=0)
    for name, nodes, snapshot in ("weights", 3, "the initial snapshot"), ("weights-snapshot", 1, "a later snapshot"):
        group = Group(name, Weights, nodes=nodes, settings=settings)
        group("add_later", "matrix", 1e8)
        group("add_later", "bias", 0.1)
        while not group.handle.everything()[2]:
            time.sleep(0.1)
        if name == "weights-snapshot":
            group.snapshot()
        group("clear_later", "bias")
        for amount, layer in enumerate(["matrix", "bias", "missing"] * 4):
            group("add", layer, amount)
        group.keep(f"views and identities in {snapshot}; a log with rules, tagged verdicts and commands that raise")


def desk() -> None:
    from desk import Desk

    group = Group("desk", Desk, settings=rayraft.Settings(snapshot_trailing=0))
    for turn in ("snapshot", "log"):
        keyed = group.handle.options(idempotency_key=turn)
        group("open", "taken")
        group("take")
        for _ in range(2):
            group.outcomes.append(shown(keyed.open(turn)))
        group("open", "in fragments", bytes(5 << 20))
        if turn == "snapshot":
            group.snapshot()
    group.backup("backup-desk", "a ported actor, with idempotency keys")
    group.keep("locks, a guard, UUIDs, wall times and idempotency keys, in a snapshot and in a log with fragments")


def told(group: Group) -> list[Any]:
    return [report for report in group.handle.cluster.status().values() if not isinstance(report, Exception)]


GROUPS = (
    keyvalue_log,
    keyvalue_extended,
    keyvalue_snapshot,
    keyvalue_values,
    members,
    witness,
    recovered,
    ledger,
    shop,
    script,
    skipped,
    held,
    later,
    board,
    watched,
    coordination,
    runs,
    workflows,
    families,
    worker_pools,
    inputs,
    spread,
    resharded,
    crawl,
    paused,
    expiring,
    weights,
    desk,
)


# An idle snapshot would replace the log that a sample is meant to keep.
@mock.patch("rayraft.ray.settings.IDLE_SNAPSHOT_DELAY_SECONDS", None, create=True)
def main(wanted: Iterable[str]) -> None:
    """Write the groups of these names, or all of them."""
    shutil.rmtree(WORK, ignore_errors=True)
    modules = WORK / "modules"
    modules.mkdir(parents=True)
    OUT.mkdir(exist_ok=True)
    for program in ("ledger", "pictures", "offers", "board", "orders", "families", "crawl", "weights", "desk"):
        shutil.copy(PROGRAMS / program / f"{program}.py", modules)
    os.environ["PYTHONPATH"] = str(modules)  # of Ray's workers
    sys.path.insert(0, str(modules))
    context = ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    os.environ["RAY_ADDRESS"] = context.address_info["gcs_address"]  # of scripts
    for make in GROUPS:
        if not wanted or make.__name__ in wanted:
            make()
            shutil.rmtree(WORK / "spread#0", ignore_errors=True)  # two samples use this directory
    ray.shutdown()
    shutil.rmtree(WORK)


if __name__ == "__main__":
    main(sys.argv[1:])
