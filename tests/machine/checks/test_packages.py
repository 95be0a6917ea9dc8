"""Reading the installed versions, and finding the packages that a class uses."""

import importlib
import pickle
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import cloudpickle
import numpy as np
import pytest

from rayraft.machine.checks.packages import UsedPackages, installed_environment, read_environment
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.modules import Overlay, Source
from rayraft.machine.pickling import unpickling


def install(site: Path, distribution: str, package: str) -> None:
    (metadata := site / f"{distribution}.dist-info").mkdir(parents=True)
    (metadata / "RECORD").write_text(f"{package}/__init__.py,,\n{distribution}.dist-info/RECORD,,\n../../bin/tool,,\n")


def test_first_path_wins(tmp_path: Path) -> None:
    install(tmp_path / "a", "scikit_learn-1.5", "sklearn")
    install(tmp_path / "a", "num_py-2.0", "numpy")
    install(tmp_path / "b", "num_py-1.26", "numpy")
    install(tmp_path / "b", "plots-3", "plots")
    environment = read_environment(str(tmp_path / name) for name in ("missing", "a", "b"))
    assert list(environment.versions.items())[1:] == [("numpy", "2.0"), ("plots", "3"), ("sklearn", "1.5")]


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


@pytest.mark.parametrize("cls", [ThroughAHelper, ThroughAnAttribute])
def test_preloaded_package_counts_if_the_code_refers_to_it(cls: type) -> None:
    assert "numpy" in UsedPackages().of(LoadedClass(cls), installed_environment())


def test_packages_of_arguments_count_once_they_appear() -> None:
    used, environment = UsedPackages(), installed_environment()
    assert used.of(LoadedClass(Plain), environment) & environment.versions.keys() == {"Python"}
    unpickling.loads_call(pickle.dumps(np.zeros(1)), {})
    assert "numpy" in used.of(LoadedClass(Plain), environment)


def test_package_of_a_function_that_is_passed_by_value_counts() -> None:
    unpickling.loads_call(cloudpickle.dumps(lambda: np.pi), {})
    assert "numpy" in UsedPackages().of(LoadedClass(Plain), installed_environment())


LIBRARIES = {
    "units": """
import tables
SCALE = 2
class Meter: ...
def scale(): return tables.SIZE
def traced(function): return lambda *args: (tables, function(*args))
""",
    "tables": "SIZE = 1",
    "mailer": "import tables\ndef send(): ...",
}
HELPERS = """
import mailer, units
FACTOR = units.SCALE * 2
def scaled(): return units.scale()
def plain(): return 1
def notify(): mailer.send()
class Order:
    def price(self): return units.scale()
"""
SERVICE = """
import importlib, mailer
{header}
def notify(): mailer.send()
class Service:
    {member}
    def run(self, mailer=None):
        {body}
"""
Load = Callable[..., set[str]]


@pytest.fixture
def used_by(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Store a service with its modules, run it, and return the packages that it uses."""
    (site := tmp_path / "site-packages").mkdir()
    for name, text in LIBRARIES.items():
        (site / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(site)

    def load(header: str, body: str, member: str = "", argument: bytes = pickle.dumps(None)) -> set[str]:
        texts = {"shop.service": SERVICE.format(header=header, member=member, body=body), "shop.helpers": HELPERS}
        sources = {name: Source(text, f"{name}.py", package=False) for name, text in texts.items()}
        overlay = Overlay({"shop": Source("", "shop/__init__.py", package=True), **sources})
        with overlay.installed():
            used, cls = UsedPackages(), importlib.import_module("shop.service").Service
            loaded = LoadedClass(cls, unpickling.ShippedClasses(overlay=overlay))
            unpickling.loads(argument, loaded.names)
            cls().run()
            return used.of(loaded, read_environment([str(site)])) & LIBRARIES.keys()

    yield load
    for name in LIBRARIES:
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("header", "body"),
    [
        ("import units", "return mailer"),
        ("from shop import helpers", "helpers.plain()"),
        ("from shop.helpers import plain", "plain()"),
        ("from shop.helpers import *", "plain()"),
        ("", "from .helpers import plain; plain()"),
        ("import units\nONE: units.Meter = 1\nTWO = units.SCALE", "return ONE"),
        ("try:\n import units\n ONE = 1\nexcept ImportError:\n ONE = 0", "return ONE"),
    ],
)
def test_imports_that_the_class_does_not_reach_do_not_count(header: str, body: str, used_by: Load) -> None:
    assert used_by(header, body) == set()


@pytest.mark.parametrize(
    ("header", "body"),
    [
        ("import units", "units.scale()"),
        ("", "import units"),
        ("", "importlib.import_module('uni' + 'ts')"),
        ("from units import scale", "scale()"),
        ("from units import SCALE as TWO", "return TWO"),
        ("from units import *", "return SCALE"),
        ("import units\nTABLE = {}\nTABLE['a'] = units.SCALE", "return TABLE"),
        ("import units\ndef make(): return units.SCALE\nTWO = make()", "return TWO"),
        ("import units\ndef two(value=units.SCALE): ...", "two()"),
        ("from units import traced\n@traced\ndef one(): ...", "one()"),
        ("import shop.helpers", "shop.helpers.scaled()"),
        ("from shop import helpers", "return helpers.FACTOR"),
        ("from shop.helpers import FACTOR", "return FACTOR"),
        ("", "from .helpers import scaled; scaled()"),
        ("import units\nclass Box: ...\nBOX = Box()\nsetattr(BOX, 'meter', units.Meter())", "return BOX"),
        ("from shop import helpers\nSTEPS = set()\nSTEPS.add(helpers.scaled)", "return STEPS"),
    ],
)
def test_package_that_the_class_reaches_counts_without_its_dependencies(header: str, body: str, used_by: Load) -> None:
    assert used_by(header, body) == {"units"}


def test_class_attribute_counts(used_by: Load) -> None:
    assert used_by("import units", "pass", member="scale = units.SCALE") == {"units"}


def test_code_of_the_users_classes_in_the_state_counts(used_by: Load) -> None:
    assert used_by("", "pass", argument=b"cshop.helpers\nOrder\n.") == {"units"}


def test_module_whose_attributes_are_computed_counts_whole(used_by: Load) -> None:
    assert used_by("from shop import helpers", "getattr(helpers, 'sca' + 'led')()") == {"units", "mailer"}
