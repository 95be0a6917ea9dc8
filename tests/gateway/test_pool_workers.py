"""A `multiprocessing` worker that imports the script again uses the script's classes as its parent does."""

import os
import subprocess
import sys

import pytest

from tests.gateway.support import TOKEN, Served
from tests.support import HANG_TIMEOUT

pytestmark = pytest.mark.long
SCRIPT = """
import enum, functools, gc, inspect, multiprocessing, sys, typing
from dataclasses import dataclass
{at_top}

T = typing.TypeVar("T")
Id = typing.NewType("Id", int)
type Name = str
Point = typing.NamedTuple("Point", [("x", int)])

class Color(enum.Enum):
    RED = 1

class Missing(Exception):
    pass

@dataclass(frozen=True)
class Record(typing.Generic[T]):
    name: Name
    def size(self):
        return length(self.name)

@dataclass
class Earlier:
    __module__ = "__mp_main__"  # the workers of rayraft 2.0 stored a class by this name

@functools.cache
def length(text):
    return len(text)

VALUES = [Record("a"), Color.RED, Point(1)]

def identify():
    from rayraft.machine.coordination.part_keys import part_key
    from rayraft.machine.hashing.digest import digest_of
    class Local:
        pass
    modules = {{each.__module__ for each in (T, Id, Name, Record, Record.size, VALUES[0], length, Local)}}
    return modules, digest_of(VALUES), part_key((*VALUES,)), inspect.getsource(Record)

def check_values(kv, key):
    assert kv.get("parent") == VALUES
    kv.put(key, VALUES)
    assert kv.compare_and_swap(key, VALUES, VALUES[::-1])

def use_registry():
    import rayraft.testing
    class Registry:
        def __init__(self):
            self.sizes = {{}}
        @rayraft.command
        def add(self, record):
            self.sizes[record] = record.size()
        @rayraft.query
        def get(self, record):
            if record not in self.sizes:
                raise Missing(record)
            return record, self.sizes[record]
    with rayraft.testing.Sandbox() as sandbox:
        registry = sandbox.start(Registry)
        registry.add(Record("a"))
        assert registry.get(Record("a")) == (Record("a"), 1)
        try:
            registry.get(Record("b"))
        except Missing:
            return True

def workflow(record):
    import rayraft
    return rayraft.step(Record)(record.name * 2)

def run_workflow(coord):
    import rayraft
    return rayraft.Flow(coord, "run", workflow, Record("a")).result()

def connect():
    import rayraft
    return rayraft.connect(sys.argv[1]), rayraft.connect(sys.argv[2])

def work(kv, coord):
    check_values(kv, "worker")
    assert kv.get("earlier") == Earlier()
    assert use_registry()
    assert run_workflow(coord) == Record("aa")
    return identify()

{at_bottom}

if __name__ == "__main__":
    kv, coord = connect()
    kv.put("parent", VALUES)
    kv.put("earlier", Earlier())
    {before_pool}
    with multiprocessing.get_context({method!r}).Pool(1) as pool:
        assert pool.apply(work, (kv, coord)) == identify()
    assert kv.get("worker") == VALUES[::-1]
    assert run_workflow(coord) == Record("aa")
    print("the guarded code has run")
"""
AT_TOP_LEVEL = """
if __name__ != "__main__":
    check_values(connect()[0], "top level")
"""
CASES = {
    "imported by the script": {"at_top": "import rayraft"},
    "imported by the first task": {"at_bottom": "gc.freeze()"},
    "preloaded": {"before_pool": "multiprocessing.set_forkserver_preload(['rayraft'])"},
    "used by top-level code": {"at_bottom": AT_TOP_LEVEL},
}


@pytest.mark.parametrize(
    ("method", "case"),
    [
        ("forkserver", "imported by the script"),
        ("forkserver", "imported by the first task"),
        ("forkserver", "preloaded"),
        ("spawn", "imported by the script"),
        ("spawn", "used by top-level code"),
    ],
)
def test_worker_shares_the_classes_of_its_script(served: Served, method: str, case: str) -> None:
    script = served.token_file.with_name("program.py")
    parts = {"at_top": "", "at_bottom": "", "before_pool": ""} | CASES[case]
    script.write_text(SCRIPT.format(method=method, **parts))
    environment = os.environ | {"RAYRAFT_TOKEN": TOKEN, "RAYRAFT_CA_FILE": str(served.files.ca)}
    command = [sys.executable, str(script), served.url(), served.url("coord")]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT)
    assert (ended.returncode, ended.stdout) == (0, "the guarded code has run\n"), ended.stderr
    stored = served.kv.get("worker")  # this process does not have the script
    assert [type(value).__module__ for value in stored] == ["__main__"] * 3
