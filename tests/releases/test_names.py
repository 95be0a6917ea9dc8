"""Stored pickles name functions and classes by module. Each of these names must still resolve."""

import functools
import importlib
import inspect
import json
import pickle
import pickletools
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray

import rayraft
from rayraft.front_actor import actor as front_actor
from rayraft.workflows.on_ray.tasks import _remote_function_for_step
from tests.releases.calls import HERE
from tests.releases.names import FILE, IMPORTED, derive, fields_of, imported_by_built_in_classes
from tests.releases.support import Disk, Sample, samples

LAST_RELEASE = "d821de11"  # 3.0.0
NAMES = {
    "rayraft.archive.options": ["Archive"],
    "rayraft.archive.source": ["ArchiveStatus"],
    "rayraft.client.config": ["ClientConfig"],
    "rayraft.client.handle": ["Batch", "Handle", "_rebuild"],
    "rayraft.client.identity": ["this_process"],
    "rayraft.client.paging": ["iterate"],
    "rayraft.client.reads": ["Reads"],
    "rayraft.client.results": ["Result"],
    "rayraft.client.trace": ["Trace"],
    "rayraft.client.transactions": ["transaction"],
    "rayraft.client.watch": ["Change", "Watch", "watch"],
    "rayraft.coordination.flow": ["Flow", "continue_as_new"],
    "rayraft.coordination.flows": ["Flows"],
    "rayraft.coordination.gathering": ["get", "wait_ready"],
    "rayraft.coordination.ledger": ["Part", "Progress"],
    "rayraft.coordination.locks": ["Election", "Held", "Leader", "Lock", "Semaphore"],
    "rayraft.coordination.meetings": ["Barrier", "Latch"],
    "rayraft.coordination.outcomes": ["rebuild_error"],
    "rayraft.coordination.patches": ["patched"],
    "rayraft.coordination.pauses": ["receive", "sleep"],
    "rayraft.coordination.queues": ["Job", "Queue"],
    "rayraft.coordination.replay.classes": ["known_class"],
    "rayraft.coordination.schedules": ["Schedule", "Scheduler"],
    "rayraft.coordination.steps": ["StepFunction", "as_completed", "step", "this_step", "wait", "wait_first"],
    "rayraft.coordination.tasks": ["Failure"],
    "rayraft.machine.api.services": ["WithServices"],
    "rayraft.machine.api.timers": ["AtEnd", "Timer", "WithTimers"],
    "rayraft.workflows.steps": ["StepFunction"],
    "rayraft.errors": [
        "AccessDenied",
        "ArchiveError",
        "ArchiveFenced",
        "ArchiveInUse",
        "ArchiveUnavailable",
        "BadCall",
        "BadConfiguration",
        "BadHistory",
        "ClassNotLoadable",
        "ClientClosed",
        "CommandFailed",
        "CommandTimeout",
        "DamagedArchive",
        "DamagedBackup",
        "DamagedLog",
        "DamagedSnapshot",
        "DirectoryInUse",
        "DiskFailed",
        "DiskFull",
        "FlowStopped",
        "FlowTimeout",
        "GatewayError",
        "GroupExists",
        "LockLost",
        "LostDisk",
        "MembershipRefused",
        "NoQuorum",
        "NoSuchGroup",
        "NodeRemoved",
        "NonRetryableError",
        "NotEnoughMachines",
        "Overloaded",
        "QueryAborted",
        "RayraftError",
        "ReplayRefused",
        "SessionExpired",
        "StaleFence",
        "StateDiverged",
        "StepTimeout",
        "StorageError",
        "TooStale",
        "Unreadable",
        "UpgradeFailed",
        "WrongArchive",
        "WrongDirectory",
        "WrongGroup",
        "WrongVersion",
    ],
    "rayraft.lab.bench.benchmark": ["benchmark"],
    "rayraft.machine.api.decorators": ["Mark"],
    "rayraft.machine.calls": ["Pickled", "Raised"],
    "rayraft.machine.classes": ["Upgraded"],
    "rayraft.machine.coordination.coordinator": ["Coordinator"],
    "rayraft.machine.determinism": ["check_determinism"],
    "rayraft.machine.disk.disk_dict": ["DiskDict"],
    "rayraft.machine.foreign": ["Foreign"],
    "rayraft.machine.former": ["formerly"],
    "rayraft.machine.keyvalue": ["KeyValue"],
    "rayraft.machine.keyvalue_disk": ["DiskKeyValue"],
    "rayraft.machine.marks": ["Mark", "command", "query"],
    "rayraft.machine.moment": ["after", "after_end", "cancel", "emit", "new_token", "now"],
    "rayraft.machine.objects": ["Mark", "command", "query"],
    "rayraft.machine.parting": ["by_key"],
    "rayraft.machine.requests": ["Consistency"],
    "rayraft.machine.sealed": ["Sealed"],
    "rayraft.machine.services": ["WithServices"],
    "rayraft.machine.timers": ["AtEnd", "Timer", "WithTimers"],
    "rayraft.machine.typed": ["Replicated"],
    "rayraft.raft.types": ["Configuration"],
    "rayraft.ray.cluster": ["Cluster", "Passed", "connect", "forget"],
    "rayraft.ray.connecting": ["connect"],
    "rayraft.ray.placement": ["Placement"],
    "rayraft.ray.restore": ["restore"],
    "rayraft.ray.settings": ["Settings"],
    "rayraft.ray.starting": ["start"],
    "rayraft.storage.backup": ["BackupHeader"],
}
# Names in the states of durable actors.
IN_DURABLE_STATES = {
    "rayraft.machine.pickling.out_of_band": ["load_owned", "load_storage"],
    "rayraft.ray.durable.reducers": ["bind", "load_method", "the_actor"],
    "rayraft.ray.durable.references": ["load_constant", "load_nested", "load_pending", "load_reference"],
    "rayraft.ray.durable.script_classes": ["load_script_class"],
    "rayraft.ray.durable.values": ["load_reference", "the_actor"],  # format 1
}
# Names that processes of two versions exchange during an upgrade: of actors, tasks, records and handles. And those that
# the stored text of `KeyValue` imports, or that are stored without being in a sample.
BETWEEN_VERSIONS = {
    "rayraft.connecting.remote": ["AdministrationUnavailable", "RemoteCluster", "RemoteGroup"],
    "rayraft.ray.durable.decorator": ["durable", "save"],
    "rayraft.archive.restoring": ["RestorePoint"],
    "rayraft.archive.source": ["ArchiveStatus"],
    "rayraft.client.leader": ["View"],
    "rayraft.client.sharded": ["ShardedHandle", "ShardedObject", "_rebuild"],
    "rayraft.coordination.flow": ["Flow", "continue_as_new"],
    "rayraft.coordination.flows": ["Flows"],
    "rayraft.coordination.journal": ["ThisStep"],
    "rayraft.coordination.outcomes": ["raise_unreadable", "rebuild_chain"],
    "rayraft.coordination.replay.classes": ["external", "known_class"],
    "rayraft.coordination.schedules": ["Schedule", "Scheduler"],
    "rayraft.coordination.pauses": ["receive", "sleep"],
    "rayraft.coordination.steps": ["as_completed", "step", "this_step", "wait", "wait_first"],
    "rayraft.machine.attributes": ["NewAttributes"],
    "rayraft.machine.class_state": ["WithClassState"],
    "rayraft.machine.code": ["Code"],
    "rayraft.machine.disk.disk_dict": ["DiskDict", "_attach", "check_items"],
    "rayraft.machine.disk.rows": ["SavedRows"],
    "rayraft.machine.disk.tables": ["SavedTable"],
    "rayraft.machine.disk.timer_table": ["SavedTimers"],
    "rayraft.machine.disk.values": ["_class_at"],
    "rayraft.machine.fidelity.identity": [
        "existing_owner",
        "load_added_attributes",
        "load_owner",
        "load_owner_state",
        "load_sentinel",
    ],
    "rayraft.machine.keyvalue_disk": ["DiskKeyValue"],
    "rayraft.machine.moment": ["keep_timers_on_disk"],
    "rayraft.machine.sealed": ["number", "same"],
    "rayraft.machine.routing_table": ["Move", "Table"],  # cached in a pickled ShardedCluster
    "rayraft.machine.shards": ["Elsewhere"],
    "rayraft.machine.travelling": ["make_cached"],
    "rayraft.ray.client.values": ["refused_reference"],
    "rayraft.ray.ends": ["which_ended"],
    "rayraft.ray.flows": ["FlowDispatcher", "FlowWorker", "PoolWorker", "work_apart"],
    "rayraft.ray.founding": ["founding_machine"],
    "rayraft.ray.front_actor": ["_Front", "_Outcome", "_warn_and_return"],
    "rayraft.ray.gateway": ["GatewayActor"],
    "rayraft.ray.ground": ["Ground", "Holder"],
    "rayraft.ray.hosting.handle": ["HostedNode"],
    "rayraft.ray.hosting.host": ["Host"],
    "rayraft.ray.node": ["Node"],
    "rayraft.ray.offers": ["Offer"],
    "rayraft.ray.operate.actors": ["create_actor", "create_nodes", "replace_actor"],
    "rayraft.ray.placement": ["Place", "Placement"],
    "rayraft.ray.registry": ["GroupRecord"],
    "rayraft.ray.sharding": ["ShardedCluster", "_connect_group"],
    "rayraft.ray.spec": ["ArchiveSeed", "NodeReport", "NodeSpec", "NodeState"],
    "rayraft.ray.supervision": ["Rules", "Supervision"],
    "rayraft.ray.supervisor": ["Supervisor", "create_supervisor", "replace_supervisor"],
    "rayraft.ray.survey": ["Answer", "Found", "_retire", "_set_aside", "examine", "examine_machine"],
    "rayraft.replica.status": ["Counters", "ReplicaStatus", "Stuck"],
}
# The methods of actors that the last release has created. Ray starts such an actor again with the code that is
# installed by then, as `rayraft restart` wants it, and that must have all of them.
ACTORS = {
    "rayraft.ray.flows": ("FlowWorker", "__init__ _main _serve _work"),
    "rayraft.ray.gateway": ("GatewayActor", "__init__ _listen _listen_until_successful error stop"),
    "rayraft.ray.node": (
        "Node",
        "__init__ backup_begin backup_end backup_header backup_read campaign code deliver digest events format greet "
        "join left_behind new_attributes note_places offer_link order plant planted poll prepare_upgrade presence "
        "query report retire seal sharding spec stop submit take_snapshot upgraded_class watch which_ended",
    ),
    "rayraft.ray.hosting.host": ("Host", "__init__ _has_left call end nodes renew"),
    "rayraft.ray.supervisor": ("Supervisor", "__init__ _end _main _watch follow pid status stop"),
}
PICKLES = (b"\x80\x04\x95", b"\x80\x05\x95")  # the beginning of a pickle, by protocol
# A schedule stores the pickle of a tick's call in two parts, before and after the eight bytes of the tick.
TICK_GAP = re.compile(rb"(?<=fromtimestamp\x94\x86\x94R\x94G)\x94C.", re.DOTALL)


def stored_names(data: bytes) -> Iterator[str]:
    """Return the globals of all pickles in ``data``, also of pickles within pickles."""
    for start in PICKLES:
        at = data.find(start)
        while at >= 0:
            try:
                yield from _names_of_one(data[at:])
            except ValueError:
                yield from _names_of_one(TICK_GAP.sub(bytes(8), data[at:], count=1))
            at = data.find(start, at + 1)


def _names_of_one(pickled: bytes) -> Iterator[str]:
    texts: list[str | None] = []  # what was put on the stack, in order; None if it is no text
    memo: list[str | None] = []
    for opcode, argument, _ in pickletools.genops(pickled):
        if opcode.name == "FRAME":
            continue
        if opcode.name == "MEMOIZE":
            memo.append(texts[-1])
        elif opcode.name == "STACK_GLOBAL":
            yield f"{texts[-2]}.{texts[-1]}"
            texts.append(None)
        elif opcode.name in ("BINGET", "LONG_BINGET"):
            texts.append(memo[argument])
        else:
            texts.append(argument if isinstance(argument, str) else None)


def contents(sample: Sample, place: Path) -> Iterator[bytes]:
    """Return everything in it that may hold pickles."""
    if sample.is_backup:
        yield sample.path.read_bytes()
        return
    for disk in Disk.all_of(sample.unpack(place)).values():
        log = disk.log()
        yield from (entry.data for entry in log.entries(log.first_index(), log.last_index() + 1, 1 << 30))
        log.close()
        yield from (path.read_bytes() for path in disk.path.rglob("*") if path.is_file() and "log" not in path.parts)


@pytest.mark.long
def test_list_of_pickled_names_to_preserve_matches_the_data_stored_by_older_releases(tmp_path: Path) -> None:
    listed = {f"{module}.{name}" for module, names in NAMES.items() for name in names}
    found = {
        name
        for number, parameter in enumerate(samples() + samples(backups=True))
        for data in contents(parameter.values[0], tmp_path / str(number))
        for name in stored_names(data)
        if name.startswith("rayraft.")
    }
    assert found == listed, "stored groups name these, too: add them to NAMES"


@pytest.mark.parametrize("module", NAMES | IN_DURABLE_STATES)
def test_names_in_stored_pickles_are_still_importable(module: str) -> None:
    names = (NAMES | IN_DURABLE_STATES)[module]
    missing = [name for name in names if not hasattr(importlib.import_module(module), name)]
    assert not missing, (
        f"{', '.join(missing)} of {module}: the logs and snapshots of users name this, and do not open without it. "
        "Add a row to rayraft/formats/stored_names.py"
    )


def actor_classes() -> Iterator[type]:
    """Yield the classes of rayraft's own actors, one of `as_actor`, and a durable one with every kind of method."""

    @rayraft.durable(store="actors")
    class Durable:
        def __init__(self) -> None: ...
        def __del__(self) -> None: ...
        def plain(self) -> None: ...
        async def coroutine(self) -> None: ...
        def generator(self) -> Any:
            yield

        async def async_generator(self) -> Any:
            yield

        @classmethod
        def of_class(cls) -> None: ...
        @staticmethod
        def static() -> None: ...

    yield Durable
    with mock.patch.object(front_actor, "is_waiting", return_value=False):
        yield type("Front", (front_actor._Front,), {"put": front_actor._actor_method(mock.Mock(), "put", 1)})
    yield from (_find(f"{module}:{name}") for module, (name, _) in ACTORS.items())
    yield from (_find(f"rayraft.ray.flows:{name}") for name in ("FlowDispatcher", "PoolWorker"))


def sent_to_the_last_release() -> dict[str, Any]:
    """Return what a process of the last release may have to unpickle during a rolling upgrade."""
    released = json.loads((HERE / LAST_RELEASE[:7] / FILE).read_text())
    names = [f"{module}:{name}" for module, each in (BETWEEN_VERSIONS | IN_DURABLE_STATES).items() for name in each]
    sent = {name: _find(name) for name in (*names, *(name for kind in released.values() for name in kind))}
    sent |= {name: getattr(rayraft, name) for name in rayraft.__all__}  # users' pickled code refers to them
    sent |= {f"actor {cls.__name__}": ray.remote(cls).__ray_metadata__.modified_class for cls in actor_classes()}
    return sent | {"step": _remote_function_for_step("step", None)._function}


LOAD_IN_RELEASE = """
import os, pickle, sys, ray, rayraft
for name, data in pickle.load(sys.stdin.buffer).items():
    try:
        pickle.loads(data)
    except (ImportError, AttributeError) as error:
        if not name.isidentifier() or name in {"step", *rayraft.__all__}:  # or else it is a new public name
            print(name, error)
for name, module in [*sys.modules.items()]:  # an editable installation supplies the modules that the release lacks
    if name.startswith("rayraft") and not (vars(module).get("__file__") or os.getcwd()).startswith(os.getcwd()):
        print(name, "is not in the release")
"""


@pytest.mark.long
def test_the_last_release_can_load_what_this_version_sends_it(tmp_path: Path) -> None:
    command = ["git", "archive", LAST_RELEASE, "rayraft"]
    archive = subprocess.run(command, cwd=HERE.parents[1], capture_output=True, check=False)
    if archive.returncode != 0:
        pytest.skip(f"the history of this copy does not go back to {LAST_RELEASE}")
    subprocess.run(["tar", "-x"], cwd=tmp_path, input=archive.stdout, check=True)
    pickles = pickle.dumps({name: ray.cloudpickle.dumps(each) for name, each in sent_to_the_last_release().items()})
    problems = subprocess.check_output([sys.executable, "-c", LOAD_IN_RELEASE], cwd=tmp_path, input=pickles)
    assert not problems.decode().splitlines(), "see `stored_module` in rayraft/formats/stored_names.py"


def _find(name: str) -> Any:
    module, _, qualname = name.partition(":")
    return functools.reduce(getattr, qualname.split("."), importlib.import_module(module))


def broken_promises(stored: dict[str, Any]) -> Iterator[str]:
    """Yield what the processes and the data of a release expect of this code, and do not get."""
    for kind, names in stored.items():
        for name in names:
            try:
                found = _find(name)
            except ImportError, AttributeError:
                yield f"{name} is gone"
                continue
            if kind == "records by name" and {*names[name]} - {*fields_of(found)}:
                yield f"{name} has lost a field"
            if kind == "records by position" and fields_of(found)[: len(names[name])] != names[name]:
                yield f"the fields of {name} have another order"


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_pickled_names_and_fields_of_each_release_still_exist(path: Path) -> None:
    assert not [*broken_promises(json.loads(path.read_text()))]


def test_every_current_pickled_name_is_recorded_for_later_releases() -> None:
    stored = [json.loads(path.read_text()) for path in HERE.glob(f"*/{FILE}")]
    new = [name for kind, names in derive().items() for name in names if all(name not in each[kind] for each in stored)]
    new += imported_by_built_in_classes().difference(json.loads(IMPORTED.read_text()))
    assert not new, "commit, then run `python -m tests.releases.names`"


def test_names_that_stored_source_imports_still_exist() -> None:
    assert not [*broken_promises({"imported": json.loads(IMPORTED.read_text())})]


def test_compatibility_check_detects_a_removed_name_or_field() -> None:
    stored = {"records by name": {"rayraft.ray.spec:NodeSpec": ["former"]}, "imported": ["rayraft.machine.moment:then"]}
    assert [*broken_promises(stored)] == [
        "rayraft.ray.spec:NodeSpec has lost a field",
        "rayraft.machine.moment:then is gone",
    ]


@pytest.mark.parametrize("module", ACTORS)
def test_actors_have_exactly_the_methods_of_the_last_release(module: str) -> None:
    """Ray pickles an actor class with the names of its methods: this code loads old ones, and old programs new ones."""
    name, methods = ACTORS[module]
    found = inspect.getmembers(getattr(importlib.import_module(module), name), inspect.isfunction)
    assert {each for each, _ in found} == {*methods.split()}
