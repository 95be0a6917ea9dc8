"""The names in stored data still resolve and hash as they did."""

import pickle
from importlib import import_module
from pathlib import Path

import pytest

import rayraft
from rayraft.formats.stored_names import MERGED, MOVED, MOVED_MEMBERS, REMOVED_PACKAGES, hashed_name
from rayraft.machine.api.context import now
from rayraft.machine.code.fingerprint import fingerprint_class
from rayraft.machine.pickling.external_objects import Foreign
from rayraft.machine.sealed import Sealed, same
from rayraft.workflows.values.classes import external, known_class
from tests.support import run

PACKAGE = Path(rayraft.__file__).parent


def has_file(module: str) -> bool:
    path = PACKAGE.joinpath(*module.split("."))
    return path.with_suffix(".py").exists() or (path / "__init__.py").exists()


def test_each_stored_name_leads_to_a_file_and_hides_none() -> None:
    assert not [name for name in (*MOVED.values(), *MERGED.values()) if not has_file(name)]
    assert not [name for name in (*MOVED, *MERGED, *REMOVED_PACKAGES) if has_file(name)]
    assert len({*MOVED.values()}) == len(MOVED), "a module is hashed under one name: list the others in MERGED"
    assert not MOVED.keys() & MERGED.keys()


@pytest.mark.long
def test_the_stored_name_of_a_moved_module_has_the_same_contents() -> None:
    for stored, current in (MOVED | MERGED).items():
        module = import_module(f"rayraft.{current}")
        assert module.__name__ in (f"rayraft.{current}", f"rayraft.{stored}")
        alias = import_module(f"rayraft.{stored}")
        for name, value in [*vars(module).items()]:
            if callable(value) and not name.startswith("__"):
                assert getattr(alias, name) is value


@pytest.mark.long
@pytest.mark.parametrize("row", MOVED_MEMBERS)
def test_moved_member_loads_and_hashes_under_its_stored_name(row: str) -> None:
    module, name = row.split(":")
    loaded = pickle.loads(f"crayraft.{module}\n{name}\n.".encode())
    current_module, current = MOVED_MEMBERS[row].split(":")
    assert loaded is getattr(import_module(f"rayraft.{current_module}"), current)
    assert hashed_name(loaded) == f"rayraft.{module}.{name}"


@pytest.mark.long
@pytest.mark.parametrize("row", [row for row in MOVED_MEMBERS if not row.startswith("ray.")])
def test_fresh_process_loads_a_stored_name_without_ray(row: str) -> None:
    module, name = row.split(":")
    run(f"import pickle, sys; pickle.loads(b'crayraft.{module}\\n{name}\\n.'); assert 'ray' not in sys.modules")


def test_names_that_readers_match_as_text_are_pickled_under_their_stored_modules() -> None:
    assert pickle.dumps(Foreign, 0).startswith(b"crayraft.machine.foreign\nForeign\n")
    assert pickle.dumps(known_class, 0).startswith(b"crayraft.coordination.replay.classes\nknown_class\n")
    assert pickle.dumps(external, 0).startswith(b"crayraft.coordination.replay.classes\nexternal\n")


def test_cloudpickle_also_pickles_them_by_name_in_a_fresh_process() -> None:
    run(
        "import cloudpickle, pickle\n"
        "from rayraft.machine.pickling.external_objects import Foreign\n"
        "from rayraft.workflows.values.classes import external, known_class\n"
        "for each in Foreign, external, known_class:\n"
        "    assert cloudpickle.dumps(each, 5) == pickle.dumps(each, 5), each"
    )


def test_sealed_value_equals_the_one_that_was_pickled_under_a_stored_name() -> None:
    stored = Sealed(b"crayraft.machine.moment\nnow\n.")
    assert same(stored, Sealed(pickle.dumps(now)))
    assert not same(stored, Sealed(pickle.dumps(rayraft.emit)))


def fingerprint_of_class_that_calls(module: str) -> object:
    def function() -> None: ...

    function.__module__ = module
    function.__qualname__ = "now"
    namespace = {"__name__": "clock", "now": function}
    exec("class Clock:\n    def read(self):\n        return now()", namespace)
    return fingerprint_class(namespace["Clock"], (), {}).parts


def test_class_does_not_count_as_edited_because_a_function_that_it_imports_has_moved() -> None:
    stored = fingerprint_of_class_that_calls("rayraft.machine.moment")
    assert fingerprint_of_class_that_calls(now.__module__) == stored
    assert fingerprint_of_class_that_calls("another") != stored
