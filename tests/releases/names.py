"""Derive from the installed code the names that its data and its processes expect of every later version.

`python -m tests.releases.names` stores the records and tasks in the folder of the current commit, and adds what the
source of the built-in classes imports to `imported.json`.
"""

import ast
import dataclasses
import importlib
import inspect
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ray.remote_function import RemoteFunction

import rayraft
from rayraft.formats.stored_names import stored_name
from tests.releases.calls import HERE, commit

FILE = "names.json"
IMPORTED = HERE / "imported.json"  # what the stored source of the built-in classes imports, in any release
PACKAGE = Path(rayraft.__file__).parent
STORED_TEXT = ("rayraft.machine.keyvalue", "rayraft.machine.coordination")  # a group keeps the source of these
NOT_IN_CLUSTERS = ("lab", "cli", "bench", "testing", "__main__", "keyvalue_1")


def modules() -> Iterator[Any]:
    for file in sorted(PACKAGE.rglob("*.py")):
        parts = file.relative_to(PACKAGE).with_suffix("").parts
        if {*parts}.isdisjoint((*NOT_IN_CLUSTERS, "preload")):
            yield importlib.import_module(".".join(("rayraft", *parts)).removesuffix(".__init__"))


def fields_of(cls: Any) -> list[str]:
    return list(getattr(cls, "__struct_fields__", None) or (field.name for field in dataclasses.fields(cls)))


def _made_by(cls: Any, method: str, decorator: str) -> bool:
    return isinstance(cls, type) and getattr(vars(cls).get(method), "__qualname__", "").startswith(decorator)


def _name(thing: Any) -> str:
    return ":".join(stored_name(thing.__module__, thing.__qualname__))


def _imports(module: Any) -> Iterator[str]:
    for node in ast.walk(ast.parse(inspect.getsource(module) if Path(module.__file__).stat().st_size else "")):
        if isinstance(node, ast.ImportFrom) and (source := node.module or "").startswith("rayraft"):
            is_stored = f"{source}.".startswith(tuple(f"{name}." for name in STORED_TEXT))
            yield from (f"{source}:{alias.name}" for alias in node.names if not is_stored)


def imported_by_built_in_classes() -> set[str]:
    return {name for module in modules() if module.__name__.startswith(STORED_TEXT) for name in _imports(module)}


def derive() -> dict[str, Any]:
    """Return the records with their fields, and the Ray tasks."""
    by_name, by_position, tasks = {}, {}, set()
    for module in modules():
        for thing in [*vars(module).values()]:
            if _made_by(thing, "__reduce__", "between_versions"):
                by_name[_name(thing)] = fields_of(thing)
                tasks.add("rayraft.versions:_made")
            elif _made_by(thing, "__getstate__", "stored_with"):
                by_position[_name(thing)] = fields_of(thing)
            elif isinstance(thing, RemoteFunction):
                tasks.add(_name(thing._function))
    return {
        "records by name": dict(sorted(by_name.items())),
        "records by position": dict(sorted(by_position.items())),
        "functions": sorted(tasks),
    }


if __name__ == "__main__":
    path = HERE / commit()[:7] / FILE
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(derive(), indent=1) + "\n")
    imported = {*json.loads(IMPORTED.read_text()), *imported_by_built_in_classes()}
    IMPORTED.write_text(json.dumps(sorted(imported), indent=1) + "\n")
    print(path, IMPORTED)
