"""A notebook keeps its earlier classes, but results and upgrades use those that it has now."""

from pathlib import Path
from typing import Any

import pytest

from rayraft.errors import UpgradeFailed
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code.classes import code_of
from rayraft.machine.code.fingerprint import edited_parts, fingerprint_class
from rayraft.machine.pickling.argument_pickler import pickle_sealed
from rayraft.machine.pickling.unpickling import loads_result
from rayraft.machine.wire.requests import pack_calls
from rayraft.workflows.values.code import pack_code
from tests.machine.code.test_compatibility import (  # noqa: F401
    DATACLASS,
    ENUM,
    NESTED,
    STORE,
    USES_ITEM,
    VERSION,
    Deployment,
    group,
    started,
)

pytestmark = pytest.mark.usefixtures("group")
KEYS = "    @rayraft.query\n    def keys(self):\n        return [*self.memory]\n"
ERROR = "class Item(Exception):\n    pass\n"
VALUES = [(ENUM, "Item.TEA"), (DATACLASS, "Item('tea')"), (NESTED, "Item.Part('tea')"), (ERROR, "Item('tea')")]


@pytest.fixture
def notebook(request: pytest.FixtureRequest) -> Deployment:
    deployment: Deployment = request.getfixturevalue("group")
    return deployment


def stored_key(notebook: Deployment) -> Any:
    with notebook.on_node():
        results = notebook.machine.query(pack_calls([encode_call("keys", (), {})]))
    return unwrap_result(decode_results(results)[0])[0]


@pytest.mark.parametrize("uses_item", ["", USES_ITEM], ids=["argument only", "used by the class"])
@pytest.mark.parametrize(("cell", "value"), VALUES, ids=["enum", "dataclass", "nested", "exception"])
def test_results_follow_each_run_of_a_cell(notebook: Deployment, cell: str, value: str, uses_item: str) -> None:
    started(notebook, "key", cell + STORE + KEYS + uses_item, value)
    sealed = pickle_sealed({}, eval(value, notebook.script))
    for edit in ("", "", VERSION.format(1), ""):
        notebook.run_cell(cell + edit)
        assert type(stored_key(notebook)) is type(loads_result(sealed)) is type(eval(value, notebook.script))


def test_a_result_follows_an_enum_that_grows_but_not_one_whose_values_change(notebook: Deployment) -> None:
    notebook.run_script(ENUM)
    sealed = pickle_sealed({}, notebook.script["Item"].TEA)
    notebook.run_cell(ENUM + "    RUM = 'rum'\n")
    assert loads_result(sealed) is notebook.script["Item"].TEA
    notebook.run_cell(ENUM.replace("TEA", "RUM") + "    TEA = 'green'\n")
    assert (loads_result(sealed).name, loads_result(sealed).value) == ("TEA", "tea")


def test_the_outcome_of_a_workflow_follows_a_cell_but_its_execution_does_not(notebook: Deployment) -> None:
    notebook.run_script(ENUM + "def order():\n    return Item.TEA\n")
    classes, before = pack_code((notebook.script["order"], (), {})).classes, notebook.script["Item"].TEA
    classes.follows_script = True
    outcome = classes.dumps(before)
    notebook.run_cell(ENUM)
    assert classes.loads(outcome) is notebook.script["Item"].TEA
    assert classes.copy().loads(outcome) is before


def test_the_replicated_class_can_be_renamed(notebook: Deployment) -> None:
    cell = DATACLASS + STORE + USES_ITEM
    started(notebook, "key", cell)
    notebook.script["__file__"] = __file__  # with a file, the script is also a module of the user
    notebook.run_cell(cell.replace("Store", "Shop"))
    notebook.run_cell("Former, Store = Store, Shop")  # `upgrade` takes the class that is bound to Store
    notebook.upgrade()
    assert notebook.has()


def test_a_renamed_stored_class_is_refused_until_it_declares_its_former_name(notebook: Deployment) -> None:
    cell = DATACLASS + STORE + USES_ITEM
    started(notebook, "key", cell)
    notebook.run_cell(renamed := cell.replace("Item", "Article"))
    with pytest.raises(UpgradeFailed, match=r'renamed_from\("__main__.Item"\)'):
        notebook.upgrade()
    notebook.run_cell("@rayraft.renamed_from('__main__.Item')\n" + renamed)
    notebook.upgrade()
    assert notebook.has("Article('tea')")


def test_the_classes_in_code_are_found_although_it_logs_to_a_file(notebook: Deployment, tmp_path: Path) -> None:
    notebook.run_script(DATACLASS + STORE + USES_ITEM.replace("Item", "LOG, Item"))
    with (tmp_path / "log").open("a") as notebook.script["LOG"]:
        assert notebook.script["Item"] in code_of(notebook.script["Store"])[0]


def test_a_stored_class_may_leave_the_code_without_a_replacement(notebook: Deployment) -> None:
    started(notebook, "key", DATACLASS + STORE + USES_ITEM)
    notebook.run_cell(STORE)
    notebook.upgrade()
    assert notebook.has()


@pytest.mark.parametrize(("cell", "value"), VALUES[:2], ids=["enum", "dataclass"])
def test_an_edit_of_an_arguments_class_is_noticed(notebook: Deployment, cell: str, value: str) -> None:
    cell += VERSION.format("RATE")
    started(notebook, "key", "RATE = 1\n" + cell + STORE, value)
    for rate in (2, 3):
        notebook.run_cell(cell)
        assert notebook.changed_classes() == []
        notebook.run_cell(f"RATE = {rate}")
        assert notebook.changed_classes() == ["Item"]
        notebook.upgrade()
        assert notebook.call("version") == [rate]


class Session:
    """Stands for a library's class, because its module is not among the user's."""

    def __init__(self, requests: int) -> None:
        self.requests = requests


class Version(Session):
    def __eq__(self, other: object) -> bool:
        return vars(self) == vars(other)

    def __hash__(self) -> int:
        return self.requests


@pytest.mark.parametrize(
    ("value", "is_edit"),
    [
        ("Session({})", False),
        ("dict(main=Session({}))", False),
        ("Settings(Session({}))", False),
        ("Version({})", True),
        ("Settings({})", True),
        ("[Session(0), {}]", True),
        ("re.compile('{}')", True),
        ("string.Template('{}')", True),
    ],
)
def test_only_values_in_globals_count_as_edits(value: str, is_edit: bool) -> None:
    def parts(number: int) -> Any:
        scope: dict[str, Any] = {"__name__": "__main__", "Session": Session, "Version": Version}
        exec("import re, string\nclass Settings:\n    def __init__(self, value): self.value = value", scope)
        exec(f"USED = {value.format(number)}\nclass Store:\n    def get(self): return USED", scope)
        return fingerprint_class(scope["Store"], [], {}).parts

    assert edited_parts(parts(1), parts(2)) == ["USED"] * is_edit
