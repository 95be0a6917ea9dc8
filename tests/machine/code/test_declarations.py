"""An edit of only a decorator, an option or a constant behind one counts, and an unedited program has no edits."""

import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from rayraft.machine.code.classes import attach_sources, read_attached_sources
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.code.modules import unpack_sources
from rayraft.ray.admin import upgrades
from tests.machine.code.test_compatibility import DATACLASS, IMPORTS, STORE, VERSION, Deployment, group, started  # noqa: F401
from tests.machine.support import run

PROGRAM = """
import functools
SIZE = 8
def allow(roles, errors=(KeyError,)):
    def decorate(method):
        calls = []
        @functools.wraps(method)
        def wrapper(*args):
            calls.append((roles, errors))
            return method(*args)
        return wrapper
    return decorate
class Timed:
    def __init__(self, limit):
        self.limit = limit
    def __get__(self, obj, cls):
        return self.limit
def total(results):
    return sum(results)
def rank(item):
    return 1
@functools.lru_cache(maxsize=SIZE)
def price(name):
    return 2
cheap = functools.partial(price, "tea")
@dataclasses.dataclass(order=False)
class Item:
    name: str
class Base:
    @rayraft.command(key="name")
    def put(self, name, other):
        return Item(name), price(name), cheap()
@rayraft.by_key("items")
class Store(Base):
    timeout = Timed(5)
    def __init__(self):
        self.items = {}
    @rayraft.command
    @allow(["ann"])
    def move(self):
        return 1
    @rayraft.query(merge=total)
    def count(self, order=rank):
        return 0
    @property
    def size(self):
        return 3
    @staticmethod
    def help(text):
        return text
"""
EDITS = [
    ("@rayraft.command\n", "@rayraft.command(atomic=True)\n", "Store.move"),
    ("@rayraft.command\n", "@rayraft.query\n", "Store.move"),
    ('key="name"', 'key="other"', "Base.put"),
    ("merge=total", "merge=sum", "Store.count"),
    ("sum(results)", "max(results)", "total"),
    ("rank(item):\n    return 1", "rank(item):\n    return 2", "rank"),
    ('by_key("items")', 'by_key("items", "more")', "Store"),
    ("class Item:", "@rayraft.renamed_from('old.Item')\nclass Item:", "Item"),
    ("order=False", "match_args=False", "Item"),
    ("maxsize=SIZE", "maxsize=1", "cheap price"),
    ('"tea"', '"rum"', "cheap"),
    ("Timed(5)", "Timed(6)", "Store.timeout"),
    ("@property", "@functools.cached_property", "Store.size"),
    ("@staticmethod", "@classmethod", "Store.help"),
    ("help(text)", "help(*, text)", "Store.help"),
    ('["ann"]', '["ann"], (OSError,)', "Store.move"),
]
INPUTS = """
import time
from shop_extras import BASE
STARTED, ROLES, SEEN, HANDLERS = time.time_ns(), ["ann"], [], {}
LIMIT = BASE * 2
RATES = {}
RATES["tea"] = 1
UNUSED = 1
def allow(roles, since):
    return lambda method: lambda self: roles and since and method(self)
def handler(function):
    HANDLERS[function.__name__] = function
    return function
@handler
def refund():
    return 1
class Store:
    depth = BASE
    @rayraft.command
    @allow(ROLES, (time.time_ns(),))
    def move(self):
        SEEN.append(1)
        return STARTED, LIMIT, RATES, HANDLERS
"""
MODEL = """
import attrs, pydantic
MOST = 5
@attrs.frozen
class Part:
    size: int = attrs.field(validator=attrs.validators.lt(7))
class Item(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="ignore")
    count: int = pydantic.Field(1, le=MOST)
    names: list[typing.Annotated[str, pydantic.Field(max_length=3)]] = []
    @pydantic.field_validator("count", mode="before")
    @classmethod
    def check(cls, value):
        return value
class Store:
    def move(self):
        return Item(), Part(1)
"""


class Program:
    """Runs a text as a module, a script or a notebook's cell, and compares it with the one that a node was given."""

    def __init__(self, deployment: Deployment, directory: Path, form: str) -> None:
        self.deployment, self._script, self._form = deployment, directory / "script.py", form

    def run(self, text: str, extras: str = "BASE = 1") -> None:
        if self._form == "module":
            self.deployment.run_script("from shop_models import Store", shop_models=text, shop_extras=extras)
            return
        self.deployment.run_script(text, shop_extras=extras)
        if self._form == "script":
            self._script.write_text(IMPORTS + text)
            sys.modules["__main__"].__file__ = str(self._script)

    def start(self, text: str) -> None:
        self.run(text)
        self.deployment.start()

    def edits(self, text: str, extras: str = "BASE = 1", *, with_options: bool = True) -> list[str]:
        with self.deployment.on_node():
            run(self.deployment.machine, "move")
            stored = self.deployment.machine.code([])
        self.run(text, extras)
        cls = self.deployment.script["Store"]
        sources = unpack_sources(read_attached_sources(attach_sources(b"", cls, (), {})).sources)
        given = fingerprint_class(cls, stored.modules, sources, with_options=with_options)
        return edited_parts(stored.parts, given.parts)


@pytest.fixture(params=["module", "script", "notebook"])
def program(request: pytest.FixtureRequest, tmp_path: Path) -> Program:
    return Program(request.getfixturevalue("group"), tmp_path, request.param)


@pytest.mark.long
def test_edited_decorators_and_options_are_named(program: Program) -> None:
    program.start(PROGRAM)
    assert program.edits(PROGRAM) == []
    assert [program.edits(PROGRAM.replace(old, new)) for old, new, _ in EDITS] == [parts.split() for *_, parts in EDITS]
    assert program.edits(PROGRAM.replace("SIZE = 8", "SIZE = 9")) == ["cheap", "price"]


def test_start_notices_an_edited_class_that_only_callers_have_named(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment: Deployment = request.getfixturevalue("group")
    text = DATACLASS + VERSION.format(1) + "class Unused:\n    size = 1\n" + STORE

    def differences(edited: str) -> list[str]:
        deployment.run_script("from shop_models import *", shop_models=edited)
        cls = deployment.script["Store"]
        return upgrades.code_differences(Mock(), 1, cls, attach_sources(b"", cls, (), {}), strict=True)

    started(deployment, "key", "from shop_models import *", shop_models=text)
    with deployment.on_node():
        monkeypatch.setattr(upgrades, "fetch_code", Mock(return_value=deployment.machine.code([])))
    assert differences(text.replace("size = 1", "size = 2")) == []
    assert differences(text.replace("return 1", "return 2")) == ["Item.version"]


def test_options_are_compared_only_if_both_sides_have_them(program: Program) -> None:
    """Nodes and clients of the previous release do not."""
    program.start(PROGRAM)
    assert program.edits(PROGRAM, with_options=False) == []
    assert program.edits(PROGRAM.replace("return 3", "return 4"), with_options=False) == ["Store.size"]


@pytest.mark.parametrize("program", ["module", "script"], indirect=True)
def test_constants_behind_a_definition_count_but_values_that_vary_do_not(program: Program) -> None:
    program.start(INPUTS)
    assert program.edits(INPUTS.replace("UNUSED = 1", "UNUSED = 2")) == []
    assert program.edits(INPUTS, extras="BASE = 2") == ["LIMIT", "Store"]
    assert program.edits(INPUTS.replace('["tea"] = 1', '["tea"] = 2')) == ["RATES"]
    assert program.edits(INPUTS + "@handler\ndef void(): ...") == ["HANDLERS"]
    assert program.edits(INPUTS.replace("allow(ROLES", "allow(['bob']")) != []


@pytest.mark.long
@pytest.mark.parametrize("program", ["script"], indirect=True)
def test_script_that_was_stored_without_its_inputs_is_compared(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("rayraft.machine.code.script_text.inputs_hash", lambda *_: "")
        program.start(PROGRAM)
    assert program.edits(PROGRAM) == []
    assert [program.edits(PROGRAM.replace(old, new)) for old, new, _ in EDITS] == [parts.split() for *_, parts in EDITS]


@pytest.mark.long
def test_constraints_of_models_count(program: Program) -> None:
    pytest.importorskip("pydantic")
    pytest.importorskip("attrs")
    program.start(MODEL)
    assert program.edits(MODEL) == []
    edits = [("le=", "lt="), ("= 5", "= 6"), ("length=3", "length=4"), ("ignore", "forbid"), ("before", "after")]
    for old, new in [*edits, ("lt(7)", "lt(8)"), ("attrs.frozen", "attrs.define")]:
        assert program.edits(MODEL.replace(old, new)), old
