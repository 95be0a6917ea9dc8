"""The source that is pickled with a function: what it includes, when it is trusted, and what it must not affect."""

import importlib.util
import linecache
import pickle
import runpy
import sys
import traceback
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import attach_sources, read_attached_sources
from rayraft.machine.code.modules import unpack_sources
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.machine.pickling.stored_source import add_sent_sources, source_of
from rayraft.machine.sealed import Sealed, same
from rayraft.machine.wire.requests import LATEST_RULES
from tests.releases.source import run_cell

SCRIPTS = {
    "lambdas in one line": "g, f, h = lambda: 'secret', lambda: 7, 'secret'",
    "lambda as a default": "f = lambda g=lambda: 3: g() + 4",
    "closure": "def main():\n    token = 'secret'\n    b, a = 3, 4\n    return lambda: a + b\nf = main()",
    "nonlocal": "def main(n):\n\tdef f():\n\t\tnonlocal n\n\t\tn = 7\n\t\treturn n\n\treturn f\nf = main('x')",
    "block": "if True:\n    token = 'secret'\n    def f():\n        return len('''a\nbcdef''')",
    "comprehension": "[f] = [lambda: number for number in (7,) if 'secret']",
    "imported module": "import math\ndef f():\n    return math.isqrt(49)",
    "private name": "class A:\n    __n = 7\n    def f(self):\n        return super().__self__.__n\nf = A().f",
    "type parameter": "class A[T]:\n    def f(self):\n        return A and T and 7\nf = A().f",
    "decorator": "def twice(g):\n    return lambda: 2 * g()\n@twice\ndef f():\n    return 3.5",
    "future flag": "from __future__ import annotations\ndef f():\n    def g(x: Unknown): ...\n"
    "    return len(g.__annotations__['x'])",
    "wide characters": "größe, f = 'secret é', lambda: len('ééééééé')",
}


def as_from_another_python(data: bytes) -> bytes:
    assert importlib.util.MAGIC_NUMBER in data
    return data.replace(importlib.util.MAGIC_NUMBER, b"\0\0\r\n")


def function_in(path: Path, text: str) -> Any:
    path.write_text(text)
    linecache.checkcache(str(path))
    return runpy.run_path(str(path), run_name="__main__")["f"]


def last_frame(function: Any) -> tuple[str, int | None, str | None]:
    with pytest.raises(ZeroDivisionError) as raised:
        function()
    frame = traceback.extract_tb(raised.tb)[-1]
    return frame.filename, frame.lineno, frame.line


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_function_is_stored_with_only_its_own_text(name: str) -> None:
    function = run_cell(f"{SCRIPTS[name]}\nTOKEN = 'secret'", name)["f"]
    data = pickle_value(function)
    assert b"secret" not in data
    assert source_of(getattr(function, "__func__", function)).text
    loaded = guarded_loads(as_from_another_python(data))
    assert loaded() == pickle.loads(data)() == 7
    assert loaded.__code__.co_code == function.__code__.co_code


def test_an_edited_function_gets_no_text_but_a_moved_one_does(tmp_path: Path) -> None:
    path = tmp_path / "script.py"
    edited = function_in(path, "def f():\n    return 1, lambda: 0\n")
    path.write_text("def f():\n    return 2, lambda: 0\n")
    assert b"return" not in pickle_value(edited)
    moved = function_in(path := tmp_path / "other.py", "def f():\n    return 1 / 0\n")
    path.write_text("import os\n\ndef f():\n    return 1 / 0\n")
    assert last_frame(guarded_loads(pickle_value(moved)))[1:] == (2, "return 1 / 0")


@pytest.mark.parametrize("fate", ["kept", "deleted", "edited"])
def test_a_traceback_shows_the_stored_line_whatever_became_of_the_file(tmp_path: Path, fate: str) -> None:
    path = tmp_path / "script.py"
    data = pickle_value(function_in(path, "\ndef f():\n    return 1 / 0\n"))
    if fate == "deleted":
        path.unlink()
    elif fate == "edited":
        path.write_text("\ndef f():\n    return 'edited'\n")
    linecache.checkcache()
    file, *place = last_frame(guarded_loads(data))
    assert (file.partition(" (version")[0], *place) == (str(path), 3, "return 1 / 0")
    assert fate != "edited" or "edited" in linecache.getline(str(path), 3)


def test_code_without_source_names_its_file(tmp_path: Path) -> None:
    data = cloudpickle.dumps(function_in(path := tmp_path / "script.py", "f = lambda: 1 / 0"))
    assert last_frame(guarded_loads(data)) == (f"{path} (no source)", 1, "")


def test_a_function_that_loaded_code_makes_is_stored_with_its_text() -> None:
    make = run_cell("import math\ndef f(n):\n    return lambda: math.isqrt(n)", "<maker>")["f"]
    data = pickle_value(make)
    del linecache.cache["<maker>"]
    made = guarded_loads(data)(49)
    assert guarded_loads(as_from_another_python(pickle_value(made)))() == 7


def test_a_function_that_ray_has_sent_is_stored_with_its_text() -> None:
    make = run_cell("def f(n):\n    return lambda: n + 1", "<sent>")["f"]
    sources = [tuple(source_of(make))]
    del linecache.cache["<sent>"]
    add_sent_sources(sources)
    assert guarded_loads(as_from_another_python(pickle_value(make(6))))() == 7


def test_file_names_and_comments_do_not_make_values_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    one, other = (run_cell(f"def f():  # {name}\n    return 7", name)["f"] for name in ("<one>", "<other>"))
    assert same(Sealed(pickle_value(one)), Sealed(pickle_value(other)))
    assert same(Sealed(cloudpickle.dumps(one, 5)), Sealed(pickle_value(other)))


def test_a_class_is_stored_without_the_rest_of_its_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = (
        "import time, rayraft\nTOKEN = 'secret'\nSTARTED = time.time()\nclass f:\n"
        "    @rayraft.command\n    def age(self):\n        return STARTED\n"
    )
    cls = function_in(path := tmp_path / "script.py", script)
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(path), raising=False)
    founding = attach_sources(pickle_value((cls, (), {})), cls, (), {})
    stored = unpack_sources(read_attached_sources(founding).sources)["__main__"].text
    assert "STARTED = time.time()" in stored
    assert "secret" not in stored
    assert b"secret" not in founding
