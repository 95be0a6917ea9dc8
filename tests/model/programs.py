"""Generate a user's program, and run it as a client that starts, upgrades and calls the object."""

import random
import sys
from dataclasses import dataclass
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any, Protocol

import cloudpickle

from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import attach_sources, pack_class
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.code.successors import StoredClasses, find_successors
from rayraft.machine.hashing.digest import digest_of
from tests.model.processes import USER_MODULE, Process

DICT, SET, DISK_DICT = "dict", "set", "rayraft.DiskDict"
LAYOUTS = (DICT,), (DISK_DICT,), (DISK_DICT,), (DICT, SET), (DISK_DICT, SET), (DISK_DICT, DICT), (DISK_DICT, DISK_DICT)
# Each version of a script runs in a new process. A notebook runs only the cell with the value classes again.
SCRIPT, NOTEBOOK, MODULE = "script", "notebook", "module"
UNREADABLE_NUMBER = 0  # with the kind "exception", this value pickles but does not unpickle
UNREADABLE = "unreadable"

_HEADER = """
import enum
from dataclasses import dataclass
from typing import NamedTuple

import rayraft
"""
_READ_METHOD = """
    def read(self):
        return [$REVISION, self.number, len(self.padding)]
"""
_ITEM_FUNCTIONS = """
def make(number, size):
    return Item(number, "x" * size)

def read(value):
    return value.read() if isinstance(value, Item) else "an instance of another class"

def bump(value):
    return make(value.number + 1, len(value.padding))
"""
_FIELDS = "    number: int\n    padding: str\n"
# Each kind defines `make`, `read` and `bump`. `read` returns the revision of its code, the number and the size.
_VALUES = {
    "plain": """
def make(number, size):
    return [{"number": number, "padding": "x" * size}, f"{number} " + "x" * size, (number, b"x" * size)][number % 3]

def read(value):
    number, padding = value.values() if type(value) is dict else value.split(" ") if type(value) is str else value
    return [$REVISION, int(number), len(padding)]

def bump(value):
    return make(read(value)[1] + 1, read(value)[2])
""",
    "exception": """
class Item(Exception):
    def __init__(self, job, reason):
        super().__init__(f"{job}: {reason}")

    def __reduce__(self):
        return call_without_arguments, (Item,)

def call_without_arguments(cls):
    return cls()

def make(number, size):
    return [number, "x" * size] if number else Item("job", "failed")

def read(value):
    return [$REVISION, value[0], len(value[1])]

def bump(value):
    value[0] += 1
""",
    "dataclass": f"""
@dataclass
class Item:
{_FIELDS}{_READ_METHOD}{_ITEM_FUNCTIONS}
def bump(value):
    value.number += 1
""",
    "frozen": f"@dataclass(frozen=True)\nclass Item:\n{_FIELDS}{_READ_METHOD}{_ITEM_FUNCTIONS}",
    # A method refers to the class that `dataclass` replaces. Before Python 3.14, the generated methods do so too.
    "slots": f"""
def frozen_with_slots(cls):
    cls.replaced_class = lambda self: cls
    return dataclass(frozen=True, slots=True)(cls)

@frozen_with_slots
class Item:
{_FIELDS}{_READ_METHOD}{_ITEM_FUNCTIONS}""",
    "named tuple": f"""
class Item(NamedTuple):
{_FIELDS}    $EXTRA_FIELD
{_READ_METHOD}{_ITEM_FUNCTIONS}
def make(number, size):
    return Item(number, "x" * size, *[0] * (len(Item._fields) - 2))
""",
    "enum": """
class Item(enum.Enum):
    EVEN = 0
    ODD = 1

    def revision(self):
        return $REVISION

def make(number, size):
    return Item(number % 2), number, "x" * size

def read(value):
    return [value[0].revision(), value[1], len(value[2])] if value[0] is Item(value[1] % 2) else "another member"

def bump(value):
    return make(value[1] + 1, len(value[2]))
""",
    "linked": f"""
class Item:
    def __init__(self, number, padding):
        self.number, self.padding, self.next = number, padding, None
{_READ_METHOD}{_ITEM_FUNCTIONS}
def make(number, size):
    first, second = Item(number, "x" * size), Item(0, "")
    first.next, second.next, second.previous = second, first, first
    return first

def bump(value):
    value.next.previous.next.next.number += 1
""",
    # Loading an older value gives it a new field, and loading the object reads a value.
    "restored": f"""
class Item:
    def __init__(self, number, padding):
        self.__setstate__(dict(number=number, padding=padding))

    def __setstate__(self, state):
        vars(self).update(state, field_$REVISION=0)
{_READ_METHOD}{_ITEM_FUNCTIONS}
""",
}
KINDS = tuple(_VALUES)
HASHABLE_KINDS = "frozen", "slots", "enum"  # their values can be part of a key in memory
_STORE = """
def row_key(key):
    return (key[0], make(key[1], 0)) if type(key) is list else key

def show(rows, key):
    if isinstance(rows, set):
        return True
    try:
        return read(rows[key])
    except (TypeError, ModuleNotFoundError):  # an upgrade may drop a module that only unreadable values refer to
        return "unreadable"

@rayraft.by_key($NAMES)
class Store:
    def __init__(self):
        $ATTRIBUTES

    def _put(self, name, key, value):
        rows = getattr(self, name)
        if isinstance(rows, set):
            rows.add(row_key(key))
        else:
            rows[row_key(key)] = value

    @rayraft.command(key="user")
    def put(self, user, name, key, number, size):
        self._put(name, key, make(number, size))

    @rayraft.command(key="user")
    def put_value(self, user, name, key, value):
        self._put(name, key, value)

    @rayraft.command(key="user", atomic=True)
    def put_and_fail(self, user, name, key):
        self._put(name, key, make(1, 0))
        raise LookupError

    @rayraft.command(key="user")
    def bump(self, user, name, key):
        rows = getattr(self, name)
        if (new := bump(rows[row_key(key)])) is not None:
            rows[row_key(key)] = new

    @rayraft.command(key="user")
    def delete(self, user, name, key):
        rows, key = getattr(self, name), row_key(key)
        if key not in rows:
            return False
        if isinstance(rows, set):
            rows.remove(key)
        else:
            del rows[key]
        return True

    @rayraft.query(key="user")
    def get(self, user, name, key):
        return show(getattr(self, name), row_key(key)) if row_key(key) in getattr(self, name) else None

    @rayraft.query
    def look_up(self, wanted):
        return [self.get(None, *each) for each in wanted], sum(len(getattr(self, name)) for name in [$NAMES])
"""
_RESTORE_HOOKS = """
    def __getstate__(self):
        return {name: getattr(self, name) for name in [$NAMES]}

    def __setstate__(self, state):
        vars(self).update(state)
        keys = list(self.rows0)
        self.cached_number = self.rows0[keys[len(keys) // 2]].number if keys else None
"""


@dataclass(frozen=True)
class Program:
    layout: tuple[str, ...]  # the type of each partitioned attribute
    kind: str  # of the values
    origin: str
    revision: int = 0
    has_extra_field: bool = False  # named tuples that were stored without it cannot be loaded with it, and vice versa

    @classmethod
    def draw(cls, rng: random.Random) -> Program:
        return cls(rng.choice(LAYOUTS), rng.choice(KINDS), rng.choice((SCRIPT, NOTEBOOK, MODULE)))

    @property
    def attributes(self) -> dict[str, str]:
        return {f"rows{number}": container for number, container in enumerate(self.layout)}

    def source(self) -> str:
        text = _HEADER + _VALUES[self.kind] + _STORE + _RESTORE_HOOKS * (self.kind == "restored")
        for placeholder, code in {
            "$REVISION": str(self.revision),
            "$EXTRA_FIELD": "extra: int" * self.has_extra_field,
            "$NAMES": ", ".join(map(repr, self.attributes)),
            "$ATTRIBUTES": "; ".join(f"self.{name} = {container}()" for name, container in self.attributes.items()),
        }.items():
            text = text.replace(placeholder, code)
        return text


class Source(Protocol):
    origin: str

    def source(self) -> str: ...


class Client:
    """A process that has run a program. It never changes, so cases can share it."""

    def __init__(self, program: Source, directory: Path) -> None:
        self.process = Process()
        self.process.activate()
        if program.origin == MODULE:
            path = directory / f"{len(list(directory.iterdir())):06}" / f"{USER_MODULE}.py"
            path.parent.mkdir()
            path.write_text(program.source())
            spec = spec_from_file_location(USER_MODULE, path)
            assert spec is not None
            sys.modules[USER_MODULE] = module_from_spec(spec)
        self._module = sys.modules[USER_MODULE if program.origin == MODULE else MAIN_MODULE]
        exec(
            compile(program.source(), getattr(self._module, "__file__", "<cell>"), "exec", dont_inherit=True),
            vars(self._module),
        )
        store = self.cls = self._module.Store
        if program.origin == NOTEBOOK:  # the same class in every version, to which cloudpickle gives the same ID
            cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS[store] = "store".ljust(32)
        self.initial_class = attach_sources(cloudpickle.dumps((store, (), {})), store, (), {})
        self._packed_classes: dict[bytes, bytes] = {}

    def pack_class(self, stored: StoredClasses) -> bytes:
        """Return the class for an upgrade of a group that has these classes."""
        self.process.activate()
        key, store = digest_of(tuple(stored)), self._module.Store
        if key not in self._packed_classes:
            self._packed_classes[key] = pack_class(store, find_successors(store, stored))
        return self._packed_classes[key]

    def encode_put_value(self, user: Any, name: str, key: Any, number: int, size: int) -> bytes:
        """Return a call whose argument is an instance of this process's class."""
        self.process.activate()
        return encode_call("put_value", (user, name, key, self._module.make(number, size)), {})
