"""Reading the installed versions, and finding the packages that a class uses."""

from __future__ import annotations

import pickle
import sys
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from rayraft.machine.checks import packages
from rayraft.machine.checks.packages import UsedPackages, installed_environment, read_environment
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.pickling import unpickling


def install(site: Path, distribution: str, package: str, *requirements: str) -> None:
    (metadata := site / f"{distribution}.dist-info").mkdir(parents=True)
    (metadata / "RECORD").write_text(f"{package}/__init__.py,,\n{distribution}.dist-info/RECORD,,\n../../bin/tool,,\n")
    (metadata / "METADATA").write_text("".join(f"Requires-Dist: {each}\n" for each in requirements))


def test_first_path_wins_and_dependencies_exclude_extras(tmp_path: Path) -> None:
    install(tmp_path / "a", "scikit_learn-1.5", "sklearn", "Num.Py>=1", 'plots; extra == "docs"')
    install(tmp_path / "a", "num_py-2.0", "numpy")
    install(tmp_path / "b", "num_py-1.26", "numpy")
    install(tmp_path / "b", "plots-3", "plots")
    environment = read_environment(str(tmp_path / name) for name in ("missing", "a", "b"))
    assert list(environment.versions.items())[1:] == [("numpy", "2.0"), ("plots", "3"), ("sklearn", "1.5")]
    assert environment.with_dependencies({"sklearn"}) == {"sklearn", "numpy"}


@pytest.mark.parametrize("file", ["curves.py", "curves/inner/area.py"])
def test_package_without_metadata_is_compared_by_its_source(file: str, tmp_path: Path) -> None:
    (path := (site := tmp_path / "site-packages") / file).parent.mkdir(parents=True)
    path.write_text("factor = 1")
    before = read_environment([str(site)])
    assert read_environment([str(site)]).id == before.id
    path.write_text("factor = 2")
    assert list(read_environment([str(site)]).changes_since(before.versions)) == ["curves"]


class Plain:
    def total(self, values: list[int]) -> int:
        return sum(values)


def mean(values: list[int]) -> object:
    return np.mean(values)


class ThroughAHelper:
    def total(self, values: list[int]) -> object:
        return mean(values)


class ThroughAnAttribute:
    total = np.add


@pytest.fixture(autouse=True)
def _nothing_unpickled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packages, "unpickled_modules", modules := set[str]())
    monkeypatch.setattr(unpickling, "unpickled_modules", modules)


@pytest.mark.parametrize("cls", [ThroughAHelper, ThroughAnAttribute])
def test_preloaded_package_counts_if_the_code_refers_to_it(cls: type) -> None:
    assert "numpy" in UsedPackages().of(LoadedClass(cls), installed_environment())


def test_packages_of_arguments_and_dynamic_imports_count_once_they_appear(monkeypatch: pytest.MonkeyPatch) -> None:
    used, environment = UsedPackages(), installed_environment()
    assert used.of(LoadedClass(Plain), environment) & environment.versions.keys() == {"Python"}
    unpickling.loads_call(pickle.dumps(np.zeros(1)), {})
    monkeypatch.setitem(sys.modules, "plugin", ModuleType("plugin"))
    assert used.of(LoadedClass(Plain), environment) >= {"numpy", "plugin"}
