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
import weakref
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.durable_actors.script_classes import ScriptClasses, ScriptUnpickler, load_script_class
from rayraft.errors import ClassNotLoadable, Unreadable
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.argument_classes import ArgumentClasses, PickleOrigin
from rayraft.machine.code.functions import nested_code_objects
from rayraft.machine.disk.values import HASH_BYTES, decode_record
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import bytecode, cloudpickle_private
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.bytecode import guarded_loads, is_native
from rayraft.machine.pickling.fidelity.fallback import load_with_fallback
from rayraft.machine.pickling.portable import THIS_PYTHON
from rayraft.machine.pickling.unpickling import ResultUnpickler, ShippedClasses, loads, loads_call, loads_result
from rayraft.machine.sealed import Sealed, same
from rayraft.workflows.values.classes import Classes
from tests.machine.support import ask, restored, saved

REFUSAL = "bytecode of another version of Python"
SCRIPT = """
import collections, dataclasses, enum, typing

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

STEP = 2

def counts(start):
    first, second = collections.defaultdict(lambda: 0), collections.defaultdict(lambda: 1)
    return first, second, lambda number: sum(each + start + STEP for each in [number])

def instances():
    return [Job("a"), {Key(1)}, Point(1, 2), Color.RED, Cart([1])]
"""
WRITER = """
import pickle, sys, cloudpickle

function = lambda text: text.strip()
values = {
    "instances": instances(),
    "job": Job("a"),
    "counts": counts(3),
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


def find_interpreter(minor: int) -> str:
    """Return the path of a working Python 3 of this minor version, from pyenv or the ``PATH``, or skip the test."""
    installed = [each for root in Path(sys.base_prefix).parents[:1] for each in root.glob(f"3.{minor}.*/bin/python")]
    for candidate in filter(None, [*installed, shutil.which(f"python3.{minor}")]):
        if subprocess.run([candidate, "-V"], capture_output=True, check=False).returncode == 0:
            return str(candidate)
    pytest.skip(f"Python 3.{minor} is not installed")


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
    monkeypatch.setattr(bytecode, "stored_programs", {})  # those of other tests
    monkeypatch.setattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", weakref.WeakValueDictionary())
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


def test_function_gets_the_code_of_its_namesake(stored: Any, script: Any) -> None:
    assert loads_result(stored["method"])() == "AA"
    assert loads_result(stored["shared function"])[1]("a") == "A"
    counts = loads_result(stored["counts"])
    assert (counts[0]["new"], counts[1]["new"], counts[2](1)) == (0, 1, 6)


def test_edited_function_is_used_but_an_edited_lambda_is_not(stored: Any, script: Any) -> None:
    define(script, SCRIPT.replace("text.upper()", "text + END").replace("lambda: 1", "lambda: 2") + "END = '!'")
    assert loads_result(stored["shared function"])[1]("a") == "a!"
    with pytest.raises(Unreadable, match=REFUSAL):
        loads_result(stored["counts"])[1]["new"]


def test_value_that_nothing_supplies_fails_only_when_it_is_called(stored: Any, script: Any) -> None:
    lazy, function = loads_result(stored["fallback"])
    assert lazy.get("a") == 1
    with pytest.raises(Unreadable, match=r"<lambda> was stored as .* under rayraft 2\.0\.0 and the old Python"):
        function(" a ")
    with pytest.raises(Unreadable, match=REFUSAL):
        exec(loads_result(stored["code"]))


@pytest.mark.parametrize("dumps", [pickle_value, cloudpickle.dumps])
def test_function_keeps_its_variables_until_a_program_supplies_it(dumps: Any, stored: Any, script: Any) -> None:
    del script.counts
    again = dumps(loads_result(stored["counts"]))
    define(script, SCRIPT.replace("STEP = 2", "STEP = 100"))
    assert loads_result(again)[2](1) == 6


@pytest.mark.parametrize(
    "edit",
    [
        "del Job",
        "class Point(typing.NamedTuple):\n y: int\n x: int",
        "@dataclasses.dataclass\nclass Job:\n title: str\n tags: list\n def shout(self): pass",
        "class Cart:\n def __init__(self, items): self.lines = [str(item) for item in items]",
    ],
)
def test_instance_keeps_its_stored_class_until_the_script_has_it(edit: str, stored: Any, script: Any) -> None:
    define(script, edit)
    job, _, point, _, cart = loads_result(stored["instances"])
    assert (repr(job), repr(point), cart.items) == ("Job(name='a', tags=[])", "Point(x=1, y=2)", ["1"])
    define(script, SCRIPT)
    assert loads_result(stored["instances"]) == script.instances()


def test_store_returns_and_compares_sealed_values(stored: Any, script: Any) -> None:
    machine = ObjectMachine(rayraft.KeyValue)
    for name in ("job", "function"):
        machine.instance.obj.put(name, Sealed(stored[name]))
    assert ask(machine, "get", "job").shout() == "AA"
    with pytest.raises(Unreadable, match=REFUSAL):
        ask(machine, "get", "function")("a")
    assert [key for key, _ in ask(machine, "scan")] == ["function", "job"]
    assert same(Sealed(stored["job"]), Sealed(pickle_value(script.Job("a"))))


# --- nodes ------------------------------------------------------------------------------------------------------------


def test_state_gets_the_classes_of_the_group(stored: Any, script: Any) -> None:
    assert loads(stored["state"], shipped(script, "Job")) == {"items": [script.Job("a")]}


def test_calls_get_the_classes_of_the_group(stored: Any, script: Any) -> None:
    names = shipped(script, "Job")
    assert loads_call(stored["call"], names) == ("add", (script.Job("a"),), {})
    classes = ArgumentClasses()
    classes.bind(Shelf, shipped(script, "Job", "Helper"), tuple, lambda data: False)
    assert classes.loads(stored["call"], PickleOrigin.STORED_DATA) == ("add", (script.Job("a"),), {})


def test_snapshot_keeps_a_function_that_nothing_supplies(stored: Any, script: Any) -> None:
    machine = restored(Shelf, saved(restored(Shelf, stored["state with function"])))
    with pytest.raises(Unreadable, match=REFUSAL):
        machine.instance.obj.items[0]("a")


def test_command_that_has_run_before_stops_the_node_without_its_code(
    stored: Any, script: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, (function,), _ = loads_call(stored["call with function"], ShippedClasses())
    monkeypatch.setattr(APPLY_CONTEXT, "services", object())
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 5)
    with pytest.raises(ClassNotLoadable, match=REFUSAL):
        function("a")


@pytest.mark.parametrize("classes", [[], [Shelf]])
def test_disk_value_that_nothing_supplies_fails_when_it_is_called(classes: list[type], stored: Any) -> None:
    function = decode_record(bytes(HASH_BYTES) + b"p" + stored["function"], classes)
    with pytest.raises(Unreadable, match=REFUSAL):
        function("a")


# --- durable actors and workflows -------------------------------------------------------------------------------------


def test_durable_state_gets_the_classes_of_the_script(stored: Any, script: Any) -> None:
    classes = ScriptClasses({"Job": cloudpickle.dumps(script.Job)})

    def load(name: str) -> Any:
        reopen = partial(io.BytesIO, stored[name])
        return load_with_fallback(ScriptUnpickler(reopen(), {}, classes, None), reopen)

    assert load("state") == {"items": [script.Job("a")]}
    with pytest.raises(Unreadable, match=REFUSAL):
        load("state with function")["items"][0]("a")
    for load_class in (load_script_class, ScriptClasses({}).load_own):
        with pytest.raises(Unreadable, match=REFUSAL):
            load_class("Gone", "Gone", "id", stored["function"])("a")


def test_workflow_gets_its_own_classes_but_no_foreign_code(stored: Any, script: Any) -> None:
    classes = Classes()
    classes.add(script.Job)
    assert classes.loads(stored["job"]) == script.Job("a")
    for load in (classes.loads, Classes().loads, Classes().load_code, guarded_loads):
        with pytest.raises(Unreadable, match=REFUSAL):
            load(stored["function"])("a")
