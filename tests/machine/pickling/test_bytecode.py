"""Stored data that real interpreters of other minor versions have written never brings their bytecode to run."""

import asyncio
import gc
import io
import os
import pickle
import shutil
import subprocess
import sys
import types
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.errors import ClassNotLoadable, Unreadable
from rayraft.machine.code.argument_classes import ArgumentClasses, PickleOrigin
from rayraft.machine.code.functions import nested_code_objects
from rayraft.machine.disk.values import HASH_BYTES, decode_record
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.bytecode import guarded_loads, is_native
from rayraft.machine.pickling.external_objects import Foreign, ForeignClass, foreign_reducer
from rayraft.machine.pickling.fidelity.fallback import load_with_fallback
from rayraft.machine.pickling.portable import THIS_PYTHON
from rayraft.machine.pickling.unpickling import ResultUnpickler, ShippedClasses, loads, loads_call, loads_result
from rayraft.machine.sealed import Sealed, same
from rayraft.ray.durable.script_classes import ScriptClasses, ScriptUnpickler, load_script_class
from rayraft.workflows.values.classes import Classes
from tests.machine.pickling.test_portable import find_interpreter
from tests.machine.support import ask, restored

REFUSAL = "bytecode of another version of Python"
# A call has no fallback unpickler, which a dataclass from a later version needs.
FROM_EARLIER_VERSIONS = pytest.mark.parametrize("minor", range(10, THIS_PYTHON[1]), indirect=True)
SCRIPT = """
import dataclasses, enum, typing

def loud(text):
    return text.upper()

class Helper:
    def twice(self, text):
        return str(text) * 2

@dataclasses.dataclass
class Job:
    name: str
    tags: list = dataclasses.field(default_factory=list)

    def shout(self):
        return Helper().twice(loud(self.name))

@dataclasses.dataclass(frozen=True, slots=True)
class Key:
    number: int

class Point(typing.NamedTuple):
    x: int
    y: int

class Color(enum.Enum):
    RED = 1

    def label(self):
        return self.name.lower()

class Cart:
    def __init__(self, items):
        self.items = [str(item) for item in items]

    def __eq__(self, other):
        return self.items == other.items

class Lazy:
    def __init__(self):
        self.values = {"a": 1}

    def __getattr__(self, name):
        return getattr(self.values, name)

def instances():
    return [Job("a"), {Key(1)}, Point(1, 2), Color.RED, Cart([1])]
"""
WRITER = """
import pickle, sys, cloudpickle

function = lambda text: text.strip()
values = {
    "instances": instances(),
    "job": Job("a"),
    "function": function,
    "code": function.__code__,
    "method": Job("a").shout,
    "shared function": [Job("a"), loud],
    "fallback": [Lazy(), function],
    "call": ("add", (Job("a"),), {}),
    "call with function": ("add", (function,), {}),
    "state": {"items": [Job("a")]},
    "state with function": {"items": [function]},
}
pickle.dump({name: cloudpickle.dumps(value, 5) for name, value in values.items()}, sys.stdout.buffer)
"""
# Prints the arguments of `CodeType` for some of the standard library, without nested code.
COMPILER = """
import asyncio, pathlib, pickle, sys, types, cloudpickle

pending = [compile(file.read_bytes(), "", "exec") for file in pathlib.Path(asyncio.__file__).parent.glob("*.py")]
for code in pending:
    pending += [each for each in code.co_consts if type(each) is types.CodeType]
reduced = [cloudpickle.cloudpickle._code_reduce(code.replace(co_consts=()))[1] for code in pending]
pickle.dump(reduced, sys.stdout.buffer)
"""


@pytest.fixture(scope="module", params=[minor for minor in range(10, 15) if (3, minor) != THIS_PYTHON])
def minor(request: pytest.FixtureRequest) -> Any:
    return request.param


def output_of(minor: int, program: str, directory: Path) -> Any:
    shutil.copytree(Path(cloudpickle.__file__).parent, directory / "cloudpickle")
    environment = {**os.environ, "PYTHONPATH": str(directory)}
    python = sys.executable if minor == THIS_PYTHON[1] else find_interpreter(minor)
    return pickle.loads(subprocess.check_output([python, "-c", program], env=environment))


@pytest.fixture(scope="module")
def stored(minor: int, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The pickles that a script has written with the other version."""
    return output_of(minor, SCRIPT + WRITER, tmp_path_factory.mktemp("writer"))


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The same script, running in this process."""
    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.setattr(ResultUnpickler, "_local_classes", {})
    monkeypatch.setattr(cloudpickle_private, "tracked_classes", list)  # hides the classes of other tests
    define(module, SCRIPT)
    return module


def define(module: types.ModuleType, source: str) -> None:
    exec(compile(source, "script.py", "exec", dont_inherit=True), vars(module))


def shipped(script: Any, *names: str) -> ShippedClasses:
    return ShippedClasses({("__main__", name): getattr(script, name) for name in names})


class Shelf:
    def __init__(self) -> None:
        self.items: list[Any] = []

    @rayraft.command
    def add(self, item: Any) -> None:
        self.items.append(item)


# --- recognizing code -------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_all_code_of_this_version_is_native() -> None:
    functions = [each for each in gc.get_objects() if type(each) is types.FunctionType]  # many have been specialized
    files = [*Path(asyncio.__file__).parent.glob("*.py"), *Path(rayraft.__file__).parent.rglob("*.py")]
    roots = [each.__code__ for each in functions] + [compile(file.read_bytes(), file, "exec") for file in files]
    codes = [code for root in roots for code in nested_code_objects(root)]
    assert len(codes) > 10_000
    assert not [code for code in codes if not is_native(cloudpickle_private.code_reduce(code)[1])]


def test_code_of_another_version_is_foreign(minor: int, tmp_path: Path) -> None:
    codes = output_of(minor, COMPILER, tmp_path)
    accepted = [arguments for arguments in codes if is_native(arguments)]
    assert len(codes) > 1000
    if {minor, THIS_PYTHON[1]} == {11, 12}:
        assert len(accepted) < len(codes) / 5
    else:
        assert not accepted


def test_own_function_that_uses_the_type_of_code_gets_the_real_one(script: Any) -> None:
    define(script, "from types import CodeType\ndef is_code(value): return type(value) is CodeType")
    assert loads_result(pickle_value(script.is_code))(define.__code__)
    loaded = loads_result(pickle_value(types.CodeType))
    assert isinstance(define.__code__, loaded)
    assert pickle.loads(pickle_value(loaded)) is types.CodeType


# --- clients ----------------------------------------------------------------------------------------------------------


def test_instances_get_the_classes_of_the_running_script(stored: Any, script: Any) -> None:
    for _ in range(2):  # the second load knows the classes
        values = loads_result(stored["instances"])
        assert values == script.instances()
        assert [*map(type, values)] == [*map(type, script.instances())]
        assert values[0].shout() == "AA"


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_instances_from_this_version_get_them_too(header: str, script: Any, tmp_path: Path) -> None:
    define(script, header + SCRIPT)
    data = output_of(THIS_PYTHON[1], header + SCRIPT + WRITER, tmp_path)["instances"]
    assert [*map(type, loads_result(data))] == [*map(type, script.instances())]


def test_class_that_only_replaced_methods_use_is_not_needed(stored: Any, script: Any) -> None:
    del script.Helper
    assert loads_result(stored["job"]) == script.Job("a")


@pytest.mark.parametrize("name", ["function", "code", "method", "shared function", "fallback"])
def test_value_that_needs_foreign_code_is_unreadable(name: str, stored: Any, script: Any) -> None:
    for _ in range(2):
        with pytest.raises(Unreadable, match=REFUSAL):
            loads_result(stored[name])


@pytest.mark.parametrize(
    "edit",
    [
        "del Job",
        "class Point(typing.NamedTuple):\n y: int\n x: int",
        "@dataclasses.dataclass\nclass Job:\n title: str\n tags: list\n def shout(self): pass",
        "class Cart:\n def __init__(self, items): self.lines = [str(item) for item in items]",
    ],
)
def test_instance_is_unreadable_until_the_script_has_its_class(edit: str, stored: Any, script: Any) -> None:
    define(script, edit)
    with pytest.raises(Unreadable, match=REFUSAL):
        loads_result(stored["instances"])
    define(script, SCRIPT)
    assert loads_result(stored["instances"]) == script.instances()


def test_store_returns_and_compares_sealed_values(stored: Any, script: Any) -> None:
    machine = ObjectMachine(rayraft.KeyValue)
    for name in ("job", "function"):
        machine.instance.obj.put(name, Sealed(stored[name]))
    assert ask(machine, "get", "job").shout() == "AA"
    with pytest.raises(Unreadable, match=REFUSAL):
        ask(machine, "get", "function")
    assert same(Sealed(stored["job"]), Sealed(pickle_value(script.Job("a"))))


def test_external_object_with_foreign_code_is_unreadable(stored: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.machine.pickling.external_objects._foreign_classes", {})
    foreign_reducer(Shelf, ForeignClass("a shelf", "its name", bytes))
    with pytest.raises(Unreadable, match="a shelf from a different Ray cluster"):
        Foreign("Shelf", b"key", stored["function"]).open()


# --- nodes ------------------------------------------------------------------------------------------------------------


def test_state_gets_the_classes_of_the_group(stored: Any, script: Any) -> None:
    assert loads(stored["state"], shipped(script, "Job")) == {"items": [script.Job("a")]}


@FROM_EARLIER_VERSIONS
def test_calls_get_the_classes_of_the_group(stored: Any, script: Any) -> None:
    names = shipped(script, "Job")
    assert loads_call(stored["call"], names) == ("add", (script.Job("a"),), {})
    classes = ArgumentClasses()
    classes.bind(Shelf, shipped(script, "Job", "Helper"), tuple)
    assert classes.loads(stored["call"], PickleOrigin.STORED_DATA) == ("add", (script.Job("a"),), {})


@pytest.mark.parametrize("name", ["state", "state with function"])
def test_snapshot_that_needs_foreign_code_stops_the_node(name: str, stored: Any) -> None:
    with pytest.raises(ClassNotLoadable, match=REFUSAL):
        restored(Shelf, stored[name])


@FROM_EARLIER_VERSIONS
@pytest.mark.parametrize("name", ["call", "call with function"])
def test_logged_or_scheduled_call_that_needs_foreign_code_stops_the_node(name: str, stored: Any) -> None:
    with pytest.raises(ClassNotLoadable, match=REFUSAL):
        loads_call(stored[name], ShippedClasses())
    for origin in (PickleOrigin.COMMAND, PickleOrigin.STORED_DATA):
        classes = ArgumentClasses()
        with pytest.raises(ClassNotLoadable, match=REFUSAL):
            classes.loads(stored[name], origin)
        assert not classes.classes()


@pytest.mark.parametrize("classes", [[], [Shelf]])
def test_disk_value_that_needs_foreign_code_stops_the_node(classes: list[type], stored: Any) -> None:
    with pytest.raises(ClassNotLoadable, match=REFUSAL):
        decode_record(bytes(HASH_BYTES) + b"p" + stored["function"], classes)


# --- durable actors and workflows -------------------------------------------------------------------------------------


def test_durable_state_gets_the_classes_of_the_script_or_is_unreadable(stored: Any, script: Any) -> None:
    classes = ScriptClasses({"Job": cloudpickle.dumps(script.Job)})

    def load(name: str) -> Any:
        reopen = partial(io.BytesIO, stored[name])
        return load_with_fallback(ScriptUnpickler(reopen(), {}, classes, None), reopen)

    assert load("state") == {"items": [script.Job("a")]}
    with pytest.raises(Unreadable, match=REFUSAL):
        load("state with function")
    for load_class in (load_script_class, ScriptClasses({}).load_own):
        with pytest.raises(Unreadable, match=REFUSAL):
            load_class("Gone", "Gone", "id", stored["function"])


def test_workflow_gets_its_own_classes_but_no_foreign_code(stored: Any, script: Any) -> None:
    classes = Classes()
    classes.add(script.Job)
    assert classes.loads(stored["job"]) == script.Job("a")
    for load in (classes.loads, Classes().loads, Classes().load_code, guarded_loads):
        with pytest.raises(Unreadable, match=REFUSAL):
            load(stored["function"])
