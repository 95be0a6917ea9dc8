"""A refused upgrade names what is in the way, and works once its code is pasted."""

import re
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.code.modules import Overlay, Source
from rayraft.machine.code.remedies import generate_migration_hook, with_arguments
from rayraft.testing import Sandbox
from tests.machine.code.test_compatibility import STORE, Deployment, group, started  # noqa: F401

STATE = "class State(enum.Enum):\n    NEW = 1\n"
PAUSED = "    PAUSED = 5\n"
PLACES = {
    "key": "self.memory.keys()",
    "set": "self.members[…]",
    "disk": "the DiskDict value at key 0",
    "timer": "a scheduled call of fire",
}


@pytest.fixture
def deployment(request: pytest.FixtureRequest) -> Deployment:
    found: Deployment = request.getfixturevalue("group")
    return found


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("members", "successor"), [("", "PAUSED"), ("    HELD = 6\n", "HELD")], ids=["gone", "renamed"]
)
def test_removed_enum_member_is_named_with_its_place_and_a_remedy(
    deployment: Deployment, place: str, members: str, successor: str
) -> None:
    script = "from shop_models import State, Store"
    started(deployment, place, script, "State.PAUSED", shop_models=STORE + STATE + PAUSED)
    deployment.run_script(script, shop_models=STORE + STATE + members)
    with pytest.raises(UpgradeFailed, match=re.escape(f"{PLACES[place]} contains State.PAUSED")) as refusal:
        deployment.upgrade()
    deployment.run_script(script, shop_models=STORE + STATE + members + str(refusal.value).partition("\n\n")[2])
    deployment.upgrade()
    deployment.restart()
    assert deployment.has(f"State.{successor}")


def test_migration_has_the_value_of_the_stored_module_and_not_of_the_file_on_the_node(tmp_path: Path) -> None:
    text = "class Quota:\n    def __init__(self):\n        self.limit = 2000\n"
    file = tmp_path / "quota_module.py"
    file.write_text(text.replace("2000", "1000"))
    cls = Overlay({"quota_module": Source(text, str(file), package=False)}).find_attribute("quota_module", "Quota")
    assert "new.limit = 2000" in generate_migration_hook(cls, ["limit"])


def test_removed_member_is_found_in_a_script_and_in_combined_flags(deployment: Deployment) -> None:
    flags = "class Access(enum.Flag):\n    READ = 1\n"
    started(deployment, "set", STORE + flags + "    WRITE = 2\n", "(Access.READ | Access.WRITE, 1)")
    deployment.run_script(STORE + flags)
    with pytest.raises(UpgradeFailed, match=r"(?s)self.members\[…\]\[0\] contains Access.READ\|WRITE.*    WRITE = 2"):
        deployment.upgrade()


def test_renamed_class_whose_methods_use_a_redefined_enum_is_told_about_renamed_from(deployment: Deployment) -> None:
    run = "@dataclasses.dataclass(frozen=True)\nclass Run:\n    state: State\n    def is_new(self): return State.NEW\n"
    cell = STATE + run + STORE
    started(deployment, "key", cell, "Run(State.NEW)")
    deployment.run_cell(cell.replace("Run", "Trial"))
    with pytest.raises(UpgradeFailed, match=r'renamed_from\("__main__.Run"\)'):
        deployment.upgrade()
    deployment.run_cell(cell.replace("class Run", "@rayraft.renamed_from('__main__.Run')\nclass Trial"))
    deployment.upgrade()
    assert deployment.has("Trial(State.NEW)")


class Runs:
    def __init__(self, size: int = 10) -> None:
        self.runs: list[str] = []

    def add(self, name: str) -> None:
        self.runs.append(name)


class TeamRuns(Runs):
    def __init__(self, team: str, size: int = 10, *, tags: Any = ()) -> None:
        self.runs: list[str] = []
        self.team = team
        self.label = f"{team.upper()}/{size}"
        self.tags = list(tags)


def test_generated_migration_uses_the_first_arguments() -> None:
    found: Any = new_attributes(Runs(3), LoadedClass(TeamRuns), cloudpickle.dumps((Runs, (3,), {})))
    assert "size = 3 " in with_arguments(generate_migration_hook(TeamRuns, found.others), found.arguments)


def test_generated_migration_uses_the_arguments_of_start() -> None:
    with Sandbox() as sandbox:
        sandbox.start(Runs, name="runs", args=(3,))
        with pytest.raises(UpgradeFailed) as refusal:
            sandbox.start(TeamRuns, name="runs", args=("it's\nnew", 3), upgrade=True)
    scope: dict[str, Any] = {}
    exec("class Mended:\n" + str(refusal.value).partition("\n\n")[2], scope)
    assert vars(scope["Mended"].__rayraft_migrate__(Runs(3))) == vars(TeamRuns("it's\nnew", 3))
