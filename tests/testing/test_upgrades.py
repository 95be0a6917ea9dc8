"""Upgrades and dry runs in a sandbox, which follow the same procedure as those on Ray."""

import importlib
import sys
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import Mock

import pytest

import rayraft
from rayraft.machine.upgrade_report import UpgradeReport
from rayraft.ray.admin.upgrades import GroupTarget
from rayraft.ray.spec import NodeReport
from rayraft.testing import Sandbox

SHOP = """
from shop.models import Item

class Shop:
    def __init__(self, currency):
        self.currency = currency
        self.patience = 3
        self.items = []

    def add(self, name):
        self.items.append(Item(name))
        return self.items[-1]

    def first(self):
        return self.items[0]

    def clear(self):
        self.items.clear()
"""
NEW_SHOP = SHOP.replace("= 3", "= 10\n        self.owner = 'ann'").replace("def clear", "def empty")
MODELS = "from dataclasses import dataclass, field\n\n@dataclass\nclass Item:\n    name: str\n"
NEW_MODELS = MODELS + "    tags: list = field(default_factory=list)\n"
MODULES = "shop", "shop.models", "shop.state"


@pytest.fixture(params=["import", "reload"])
def release(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Write a version of the package ``shop`` over the last one, and return its class."""
    (package := tmp_path / "shop").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def forget() -> None:
        for name in MODULES:
            sys.modules.pop(name, None)

    def load(state: str, models: str) -> Any:
        for name, text in {"__init__": "", "models": models, "state": state}.items():
            (package / f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        if request.param == "import":
            forget()
        for name in MODULES:
            module = importlib.reload(sys.modules[name]) if name in sys.modules else importlib.import_module(name)
        return module.Shop

    yield load
    forget()


def started(sandbox: Sandbox, release: Callable[[str, str], Any]) -> Any:
    shop = sandbox.start(release(SHOP, MODELS), args=["EUR"])
    shop.add("tea")
    return shop


def test_an_object_goes_to_the_next_release_of_its_package_and_back(
    sandbox: Sandbox, release: Any, caplog: pytest.LogCaptureFixture
) -> None:
    shop = started(sandbox, release)
    assert shop.cluster.upgrade(release(NEW_SHOP, NEW_MODELS)) == 1
    assert "New attributes, unless a migration sets them: owner = 'ann'" in caplog.text
    assert "do not affect the stored ones: patience = 10" in caplog.text
    item = sys.modules["shop.models"].Item
    assert shop.add("jam") == item("jam", [])
    sandbox.restart()
    assert shop.first() == item("tea", [])
    assert shop.cluster.upgrade(release(SHOP, MODELS)) == 2
    sandbox.restart()
    assert shop.first().name == "tea"
    sandbox.connect("Shop").clear()
    sandbox.close()


def test_a_dry_run_reports_everything_and_changes_nothing(sandbox: Sandbox, release: Any) -> None:
    shop = sandbox.start(release(SHOP, MODELS), args=["EUR"])
    report = shop.cluster.upgrade(new := release(NEW_SHOP, NEW_MODELS), dry_run=True)
    assert (report.added, report.removed) == (("empty",), ("clear",))
    assert "__init__" in report.edited
    assert "first" not in report.edited
    assert (report.new_attributes, report.ignored_values) == ({"owner": "'ann'"}, {"patience": "10"})
    assert "--- shop.models (stored)\n+++ shop.models (new)\n" in report.diff
    assert "-        self.patience = 3\n+        self.patience = 10\n" in str(report)
    assert not hasattr(rayraft.peek(shop), "owner")
    assert shop.cluster.upgrade(new) == 1


def test_subclass_in_another_module_edits_only_what_it_defines(sandbox: Sandbox, release: Any) -> None:
    stored = release(SHOP, MODELS)
    shop = sandbox.start(stored, args=["EUR"])

    class Branch(stored):  # type: ignore[misc, valid-type]
        def first(self) -> None:
            return None

    assert shop.cluster.upgrade(Branch, dry_run=True).edited == ("Branch", "first")


def test_the_classes_of_stored_objects_are_compared_although_no_method_names_them(
    sandbox: Sandbox, release: Any
) -> None:
    state = SHOP.replace("Item(name)", "name")
    shop = sandbox.start(release(state, MODELS), args=["EUR"])
    shop.add(sys.modules["shop.models"].Item("tea"))
    assert str(shop.cluster.upgrade(unedited := release(state, MODELS), dry_run=True)) == "No differences were found"
    assert sandbox.start(unedited).first().name == "tea"
    report = shop.cluster.upgrade(edited := release(state, NEW_MODELS), dry_run=True)
    assert (report.edited, report.new_fields) == (("shop.models.Item",), ("Item.tags",))
    with pytest.raises(rayraft.GroupExists, match=r"edited: shop\.models\.Item"):
        sandbox.start(edited)


def test_a_value_stays_on_one_line() -> None:
    assert str(UpgradeReport(new_attributes={"grid": "[[1],\n [2]]"})).endswith("grid = [[1], [2]]")


def test_the_printed_migration_applies_the_edited_value(sandbox: Sandbox, release: Any) -> None:
    shop = started(sandbox, release)
    migration = shop.cluster.upgrade(release(NEW_SHOP, MODELS), dry_run=True).migration
    mended = release(f"{NEW_SHOP}\n{migration}\n", MODELS)
    assert not shop.cluster.upgrade(mended, dry_run=True).ignored_values
    shop.cluster.upgrade(mended)
    state = rayraft.peek(shop)
    assert (state.patience, state.owner, len(state.items)) == (10, "ann", 1)


@pytest.mark.parametrize(
    ("state", "models", "problem"),
    [
        (SHOP, MODELS.replace("name:", "title:"), "removed field name"),
        (SHOP.replace("self.items", "self.goods"), MODELS, "items is now goods"),
    ],
    ids=["field", "attribute"],
)
def test_a_dry_run_refuses_as_the_upgrade_does(
    sandbox: Sandbox, release: Any, state: str, models: str, problem: str
) -> None:
    shop, new, messages = started(sandbox, release), release(state, models), set()
    for dry_run in (True, False):
        with pytest.raises(rayraft.UpgradeFailed, match=problem) as refusal:
            shop.cluster.upgrade(new, dry_run=dry_run)
        messages.add(str(refusal.value))
    assert len(messages) == 1
    sandbox.restart()
    shop.clear()


@pytest.mark.parametrize("release", ["import"], indirect=True)  # a reloaded module keeps its old names
def test_a_stored_class_that_is_gone_is_refused(sandbox: Sandbox, release: Any) -> None:
    shop = started(sandbox, release)
    with pytest.raises(rayraft.UpgradeFailed, match="renamed_from"):
        shop.cluster.upgrade(release(SHOP.replace("Item", "Good"), MODELS.replace("Item", "Good")))


def worker(**values: Callable[[Any], Any]) -> type:
    class Worker:
        built: ClassVar[list[int]] = []

        def __init__(self) -> None:
            self.built.append(1)
            for name, value in values.items():
                setattr(self, name, value(self))

        def set(self, name: str, value: Any) -> None:
            setattr(self, name, value)

    return Worker


def test_only_edits_that_the_stored_object_misses_are_reported(sandbox: Sandbox) -> None:
    same: Any = {"id": lambda _: uuid.uuid4(), "since": lambda _: time.time(), "me": lambda self: [self]}
    handle: Any = sandbox.start(old := worker(**same, recent=lambda _: deque(maxlen=5), limit=lambda _: 1))
    handle.set("limit", 2)
    built = len(vars(old)["built"])
    report = handle.cluster.upgrade(worker(**same, recent=lambda _: deque(maxlen=2), limit=lambda _: 2), dry_run=True)
    assert report.ignored_values == {"recent": "deque([], maxlen=2)"}
    handle.cluster.upgrade(type("Worker", (old,), {}), dry_run=True)
    assert len(vars(old)["built"]) == built


def service(*, has_more: bool) -> type:
    @dataclass
    class Options:
        size: int = 1
        if has_more:
            retries: int = 2
            hosts: list[str] = field(default_factory=list)

    class Service:
        def __init__(self) -> None:
            self.options = Options()

        def ping(self) -> None:
            pass

    return Service


def test_new_fields_with_defaults_reach_the_stored_value(sandbox: Sandbox) -> None:
    handle: Any = sandbox.start(service(has_more=False))
    assert not handle.cluster.upgrade(service(has_more=True), dry_run=True).ignored_values


class Bank:
    def deposit(self) -> int:
        return 1

    def transfer(self) -> int:
        return 2


class AtomicBank(Bank):
    @rayraft.command(atomic=True)
    def transfer(self) -> int:
        return 3


class MarkedBank(AtomicBank):
    @rayraft.command
    def deposit(self) -> int:
        return 4


def test_a_first_mark_must_not_hide_other_methods(sandbox: Sandbox) -> None:
    bank: Any = sandbox.start(Bank, name="bank")
    with pytest.raises(rayraft.UpgradeFailed, match=r"could no longer be called: deposit\. Mark each"):
        sandbox.start(AtomicBank, name="bank", upgrade=True)
    assert bank.transfer() == 2
    assert sandbox.start(MarkedBank, name="bank", upgrade=True).deposit() == 4
    assert bank.cluster.upgrade(AtomicBank, dry_run=True).removed == ("deposit",)
    assert bank.cluster.upgrade(AtomicBank) == 2


def test_a_node_of_the_previous_release_is_not_asked_for_what_it_lacks() -> None:
    report = Mock(NodeReport, node_id=1, protocol=18, methods={"deposit": True, "transfer": True, "audit": False})
    group = Mock(quick_reports=lambda: {1: report})
    with pytest.raises(rayraft.errors.WrongVersion, match="cannot do a dry run"):
        GroupTarget(group, report, ignore_unreachable=False, dry_run=True)
    target = GroupTarget(group, report, ignore_unreachable=False, dry_run=False)
    assert target.describe(b"", MarkedBank) == UpgradeReport(removed=("audit",))
    with pytest.raises(rayraft.UpgradeFailed, match="could no longer be called: deposit"):
        target.describe(b"", AtomicBank)


class Counted(rayraft.KeyValue):
    @rayraft.query
    def twice(self, key: str) -> Any:
        return 2 * self.get(key)


def test_a_built_in_class_can_be_upgraded_to_a_subclass(sandbox: Sandbox) -> None:
    store: Any = sandbox.start(rayraft.KeyValue)
    store.put("a", 2)
    store.cluster.upgrade(Counted)
    store.put("b", 3)
    sandbox.restart()
    assert (store.twice("a"), store.twice("b")) == (4, 6)


def test_a_report_escapes_what_a_terminal_would_act_on() -> None:
    assert str(UpgradeReport(diff="+# \x1b[2J")) == "\n+# \\x1b[2J"


def test_weak_dictionary_that_holds_the_object_does_not_prevent_an_upgrade(sandbox: Sandbox, release: Any) -> None:
    def with_table(source: str) -> str:
        source = source.replace("self.items = []", "self.items = []; TABLE[self] = 1")
        return f"import weakref\nTABLE = weakref.WeakKeyDictionary()\n{source}"

    shop = sandbox.start(release(with_table(SHOP), MODELS), args=["EUR"])
    shop.add("tea")
    shop.cluster.upgrade(release(with_table(NEW_SHOP), MODELS))
    assert shop.first().name == "tea"
