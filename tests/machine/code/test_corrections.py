"""A corrected class opens a snapshot that the stored class cannot unpickle."""

import io
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import ClassNotLoadable
from rayraft.machine.code.classes import load_initial_class, pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from tests.machine.support import run, saved

pytestmark = pytest.mark.usefixtures("latest_rules")

SCRIPT = """
import rayraft

class Book:
    def __init__(self, title):
        self.title = title

    def __setstate__(self, state):
        self.title, self.initial = state["title"], state["title"]{in_book}

class Base:
    def __setstate__(self, state):
        self.books = state["books"]

class Library(Base):
    def __init__(self):
        self.books = []

    def __setstate__(self, state):
        super().__setstate__(state)
        self._index()

    def _index(self):
        self.initials = [book.title{in_library} for book in self.books]

    @rayraft.command
    def add(self, title):
        self.books.append(Book(title))
        return "{version}", [book.title for book in self.books if type(book) is Book]
"""


def script_class(version: str, in_book: str = "[:1]", in_library: str = "[:1]") -> Any:
    namespace = {"__name__": "__main__"}
    exec(SCRIPT.format(version=version, in_book=in_book, in_library=in_library), namespace)
    return namespace["Library"]


def founding(cls: type) -> bytes:
    return bytes(cloudpickle.dumps((cls, (), {})))


def machine_of(stored: bytes) -> ObjectMachine:
    return ObjectMachine(*load_initial_class(stored))


@pytest.mark.parametrize("bug", ["in_book", "in_library"])
def test_corrected_class_loads_the_state_and_the_stored_code_replays_the_log(bug: str) -> None:
    stored, corrected = founding(script_class("old", **{bug: "[0]"})), script_class("new")
    machine = machine_of(stored)
    run(machine, "add", "")
    snapshot = saved(machine)

    machine = machine_of(stored)
    with pytest.raises(ClassNotLoadable, match=r"IndexError.*corrected class"):
        machine.restore(io.BytesIO(snapshot))
    machine.snapshots.given_class = lambda: founding(corrected)
    machine.restore(io.BytesIO(snapshot))
    assert run(machine, "add", "Emma") == ("old", ["", "Emma"])

    run(machine, UPGRADE_COMMAND, 0, pack_class(corrected))
    upgraded = machine_of(stored)
    upgraded.restore(io.BytesIO(saved(machine)))
    assert run(upgraded, "add", "Kim") == ("new", ["", "Emma", "Kim"])


def test_class_that_is_not_corrected_fails_and_leaves_the_stored_one_unchanged() -> None:
    machine = machine_of(founding(script_class("old", in_library="[0]")))
    run(machine, "add", "")
    hook = machine.cls.__setstate__  # type: ignore[attr-defined]
    machine.snapshots.given_class = lambda: founding(script_class("new", in_library="[1]"))
    with pytest.raises(ClassNotLoadable, match="IndexError"):
        machine.restore(io.BytesIO(saved(machine)))
    assert machine.cls.__setstate__ is hook  # type: ignore[attr-defined]
