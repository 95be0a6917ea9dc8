"""`rayraft.on_process_exit` and `rayraft.renamed_from` keep their original names, but only for stored code."""

import importlib.util
import pickle
import sys
from pathlib import Path
from types import ModuleType

import pytest

import rayraft
from rayraft.machine.code.fingerprint import fingerprint_class
from rayraft.machine.code.modules import Source, StoredSourceLoader

SOURCE = """
import time

import rayraft
from rayraft import {on_exit} as on_exit, {renamed} as renamed

@renamed("old_desks.Desk")
class Desk:
    @rayraft.command
    def sit(self, process):
        on_exit(process, self.leave)
        self.since = time.time()

    def leave(self):
        self.since = None
"""


@pytest.mark.parametrize(
    ("alias", "module", "original"),
    [
        ("on_process_exit", "rayraft.machine.moment", "after_end"),
        ("renamed_from", "rayraft.machine.former", "formerly"),
    ],
)
def test_original_name_of_a_function_is_hidden_but_resolves_in_source_and_pickles(
    alias: str, module: str, original: str
) -> None:
    assert getattr(rayraft, alias) is getattr(rayraft, original)
    assert getattr(rayraft, alias).__name__ == alias
    assert original not in {*rayraft.__all__, *dir(rayraft)}
    assert pickle.loads(f"c{module}\n{original}\n.".encode()) is getattr(rayraft, alias)


def test_using_an_api_alias_does_not_change_the_code_fingerprint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.machine.code.former_names.classes_by_former_name", {})
    results = []
    for on_exit, renamed in [("after_end", "formerly"), ("on_process_exit", "renamed_from")]:
        path = tmp_path / on_exit / "desks.py"
        path.parent.mkdir()
        path.write_text(SOURCE.format(on_exit=on_exit, renamed=renamed))
        spec = importlib.util.spec_from_file_location("desks", path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "desks", module)
        spec.loader.exec_module(module)
        results.append(fingerprint_class(module.Desk, ["desks"], {}))
    assert results[0] == results[1]


def test_stored_source_gets_the_original_names_from_a_star_import() -> None:
    text = "from rayraft import *\nused = after_end, formerly\n"
    module = ModuleType("desks")
    StoredSourceLoader("desks", "desks.py", Source(file="desks.py", text=text, package=False)).exec_module(module)
    assert module.used == (rayraft.on_process_exit, rayraft.renamed_from)
