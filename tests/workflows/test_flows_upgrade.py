"""`Flows.upgrade` moves the unfinished runs of a function to its current code."""

import importlib
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import rayraft
from rayraft import BadCall, Flow, Flows
from rayraft.machine.code.modules import unpack_sources
from rayraft.testing import Sandbox
from rayraft.workflows import run_upgrade
from rayraft.workflows.values.code import flag_as_archived, is_flagged_as_archived, modules_digest, pack_code
from tests.coordination.support import WAIT_TIMEOUT
from tests.support import until

SHOP = """
import dataclasses, rayraft

@dataclasses.dataclass
class Item:
    name: str
    def label(self): return "VERSION " + self.name

@rayraft.step
def note(what): return "VERSION", what

def order(item, count=1): return note(item), rayraft.receive(), note(count)
def reorder(item): return rayraft.receive(), note(item)
def label(item):
    noted = note(item)[1]
    rayraft.receive()
    return item.label(), noted.label(), type(item) is type(noted) is Item
def count_down(left):
    if left: rayraft.continue_as_new(left - 1)
    return rayraft.receive(), note(left)
def check(item):
    if "VERSION" == "v1": raise ValueError(item)
    return item
def parent(coord): return rayraft.Flow(coord, "child", reorder, "tea").start().result(), note("parent")
def make(customer):
    def serve(): return "VERSION", customer
    return serve

class Shop:
    def __init__(self, city): self.city = city
    def sell(self, item): return "VERSION", self.city, item
    def __call__(self, item): return "VERSION", self.city, item
    @classmethod
    def open(cls, item): return "VERSION", cls.__name__, item
"""


class Deployment:
    """A coordinator in a sandbox, and the versions of a user's modules."""

    def __init__(self, sandbox: Sandbox, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.sandbox, self._folder, self._patch = sandbox, folder, patch
        self.coord: Any = sandbox.start(rayraft.Coordinator)
        self.runs = Flows(self.coord)
        patch.syspath_prepend(folder)
        patch.setattr(sys, "dont_write_bytecode", True)

    def module(self, version: str, source: str = SHOP, name: str = "upgraded_shop") -> Any:
        (self._folder / f"{name}.py").write_text(source.replace("VERSION", version))
        self._patch.setitem(sys.modules, name, None)  # removed after the test
        del sys.modules[name]
        importlib.invalidate_caches()
        return importlib.import_module(name)

    def script(self, version: str, file: str, source: str = SHOP) -> Any:
        self._patch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
        script.__file__ = file
        exec(source.replace("VERSION", version), vars(script))
        return script

    def suspend(self, name: str, function: Any, *args: Any, **kwargs: Any) -> None:
        run = Flow(self.coord, name, function, *args, **kwargs).start()
        until(lambda: self.sandbox.advance(2) or run.status()["state"] in ("resting", "failed"))

    def postpone(self, name: str, function: Any, *args: Any) -> None:
        Flow(self.coord, name, function, *args).start(delay=3600)

    def finish(self, name: str) -> Any:
        if (run := Flow(self.coord, name)).status()["until"]:
            self.sandbox.advance(hours=1)
        if run.status()["state"] != "done":
            run.send("go")
        return run.result(WAIT_TIMEOUT)


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    with Sandbox() as sandbox:
        yield Deployment(sandbox, tmp_path, monkeypatch)


@pytest.mark.long
def test_upgraded_runs_keep_their_arguments_and_history(app: Deployment) -> None:
    old = app.module("v1")
    app.suspend("a/1", old.order, "tea", count=2)
    app.suspend("a/other function", old.reorder, "tea")
    app.suspend("a/other module", app.module("v1", name="upgraded_depot").order, "tea")
    app.suspend("b/1", old.order, "milk")
    before = dict(app.runs.list())
    new = app.module("v2")
    assert app.runs.upgrade(new.order, "a/") == 1
    assert dict(app.runs.list()) == before
    assert app.finish("a/1") == (("v1", "tea"), "go", ("v2", 2))
    assert [app.finish(name)[-1][0] for name in ("a/other function", "a/other module", "b/1")] == ["v1"] * 3
    assert app.runs.upgrade(new.order) == 0


@pytest.mark.long
def test_upgraded_run_skips_a_new_patch_guarded_step_if_it_is_already_past_that_point(app: Deployment) -> None:
    source = SHOP + "def ship(): return CHECK, note('pack'), rayraft.receive(), rayraft.patched('later')"
    old = app.module("v1", source.replace("CHECK", "None").replace("rayraft.patched('later')", "False"))
    app.suspend("passed", old.ship)
    app.postpone("not begun", old.ship)
    new = app.module("v2", source.replace("CHECK", "rayraft.patched('check') and note('check')"))
    assert app.runs.upgrade(new.ship) == 2
    assert app.finish("passed") == (False, ("v1", "pack"), "go", True)
    assert app.finish("not begun") == (("v2", "check"), ("v2", "pack"), "go", True)


@pytest.mark.long
def test_run_upgraded_while_executing_switches_to_the_new_code_at_its_next_replay(
    app: Deployment, tmp_path: Path
) -> None:
    source = SHOP + (
        "import os, time\n@rayraft.step\ndef hold(path):\n    open(path + '.held', 'w').close()\n"
        "    while not os.path.exists(path): time.sleep(0.01)\n"
        "def busy(path): return hold(path), note(1), rayraft.receive(), note(2)"
    )
    run = Flow(app.coord, "run", app.module("v1", source).busy, str(tmp_path / "gate")).start()
    until((tmp_path / "gate.held").exists)
    assert app.runs.upgrade(app.module("v2", source).busy) == 1
    (tmp_path / "gate").touch()
    until(lambda: app.sandbox.advance(2) or run.status()["state"] == "resting")
    assert app.finish("run") == (None, ("v1", 1), "go", ("v2", 2))


def test_upgraded_run_keeps_its_timers_and_messages(app: Deployment) -> None:
    app.postpone("run", app.module("v1").reorder, "tea")
    (run := Flow(app.coord, "run")).send("early")
    due = run.status()["until"]
    assert app.runs.upgrade(app.module("v2").reorder) == 1
    assert run.status()["until"] == due
    app.sandbox.advance(hours=1)
    assert run.result(WAIT_TIMEOUT) == ("early", ("v2", "tea"))


def test_failed_run_is_upgraded_but_not_retried(app: Deployment) -> None:
    app.suspend("run", app.module("v1").check, "tea")
    assert app.runs.upgrade(app.module("v2").check) == 1
    assert (run := Flow(app.coord, "run")).status()["state"] == "failed"
    assert run.retry()
    assert run.result(WAIT_TIMEOUT) == "tea"


@pytest.mark.long
def test_upgraded_run_loads_its_arguments_and_step_results_with_the_new_class_definitions(app: Deployment) -> None:
    old = app.module("v1")
    app.suspend("run", old.label, old.Item("tea"))
    assert app.runs.upgrade(app.module("v2").label) == 1
    assert app.finish("run") == ("v2 tea", "v2 tea", True)


@pytest.mark.long
def test_upgrade_keeps_the_arguments_of_the_latest_continue_as_new(app: Deployment) -> None:
    app.suspend("run", app.module("v1").count_down, 3)
    assert app.runs.upgrade(app.module("v2").count_down) == 1
    assert app.finish("run") == ("go", ("v2", 0))


@pytest.mark.long
def test_upgrade_checks_the_signature_against_continue_as_new_arguments(app: Deployment) -> None:
    source = "import rayraft\ndef loop(state=None): return rayraft.receive() if state else rayraft.continue_as_new(1)"
    app.suspend("run", app.module("v1", source).loop)
    assert app.runs.upgrade(app.module("v2", "def loop(): pass").loop) == 0
    assert app.runs.upgrade(app.module("v2", "def loop(state): pass").loop) == 1


@pytest.mark.long
def test_upgraded_child_run_keeps_its_new_code_while_its_parent_runs_the_old_code(app: Deployment) -> None:
    app.suspend("parent", app.module("v1").parent, app.coord)
    until(lambda: app.sandbox.advance(2) or app.runs.counts() == {"resting": 2})
    assert app.runs.upgrade(app.module("v2").reorder) == 1
    assert app.finish("child") == ("go", ("v2", "tea"))
    assert Flow(app.coord, "parent").result(WAIT_TIMEOUT)[1] == ("v1", "parent")


@pytest.mark.parametrize(
    ("choose", "owner"),
    [
        (lambda shop, city: shop.Shop(city).sell, "Rome"),
        (lambda shop, city: shop.Shop(city), "Rome"),
        (lambda shop, city: partial(shop.Shop.sell, shop.Shop(city)), "Rome"),
        (lambda shop, city: shop.Shop.open, "Shop"),
    ],
    ids=["method", "instance", "partial", "classmethod"],
)
def test_upgraded_run_keeps_the_arguments_bound_to_its_original_function(
    app: Deployment, choose: Any, owner: str
) -> None:
    app.postpone("run", choose(app.module("v1"), "Rome"), "tea")
    assert app.runs.upgrade(choose(app.module("v2"), "Oslo")) == 1
    app.sandbox.advance(hours=1)
    assert Flow(app.coord, "run").result(WAIT_TIMEOUT) == ("v2", owner, "tea")


def test_upgrade_skips_a_closure_that_captures_different_values(
    app: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    old = app.module("v1")
    for customer in ("ann", "bob"):
        app.postpone(customer, old.make(customer))
    assert app.runs.upgrade(app.module("v2").make("ann")) == 1
    assert "('bob'): its make.<locals>.serve captures another value of 'customer'" in caplog.text
    app.sandbox.advance(hours=1)
    assert [Flow(app.coord, name).result(WAIT_TIMEOUT) for name in ("ann", "bob")] == [("v2", "ann"), ("v1", "bob")]


@pytest.mark.long
def test_upgrading_runs_from_another_script_requires_a_name_prefix(
    app: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    app.suspend("shop/1", app.script("v1", "/old/shop.py").order, "tea")
    app.suspend("depot/1", app.script("v1", "/old/depot.py").order, "tea")
    new = app.script("v2", "/new/shop.py")
    assert app.runs.upgrade(new.order) == 1
    assert "('depot/1'): its order comes from 'depot'" in caplog.text
    assert app.runs.upgrade(new.order, "depot/") == 1
    assert app.finish("shop/1")[-1] == app.finish("depot/1")[-1] == ("v2", 1)


@pytest.mark.long
def test_upgrade_follows_a_function_moved_from_a_script_to_a_module(
    app: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    old = app.script("v1", "app.py")
    app.suspend("plain", old.order, "tea")
    app.suspend("with history", old.label, old.Item("tea"))
    app.postpone("without history", old.label, old.Item("tea"))
    new = app.module("v2")
    app.script("v2", "app.py", "from upgraded_shop import label, order")
    assert (app.runs.upgrade(new.order), app.runs.upgrade(new.label)) == (1, 1)
    assert "('with history'): the class __main__.Item has moved" in caplog.text
    app.postpone("without history", new.label, new.Item("tea"))
    assert "different arguments" not in caplog.text
    assert app.finish("plain")[-1] == ("v2", 1)
    assert app.finish("with history") == ("v1 tea", "v1 tea", True)
    assert app.finish("without history") == ("v2 tea", "v2 tea", True)


def test_upgrade_stores_the_new_module_source_and_keeps_each_runs_archived_flag(app: Deployment) -> None:
    source = "import threading\nLOCK = threading.Lock()\ndef work(item):\n    with LOCK: return 'VERSION', item\n"
    old = pack_code((app.module("v1", source).work, ("tea",), {}))
    submission = [b"", False, 0.0, "", False, *old.modules]
    for name, data in (("archived", flag_as_archived(old.data)), ("plain", old.data)):
        app.coord.begin_run(name, data, app.sandbox.now(), 3600.0, "", submission)
    assert app.runs.upgrade(app.module("v2", source).work) == 2
    codes = [app.coord.run(name)[0] for name in ("archived", "plain")]
    assert [*map(is_flagged_as_archived, codes)] == [True, False]
    assert "'v2'" in unpack_sources(app.coord.run_modules(modules_digest(codes[0])))["upgraded_shop"].text


def test_runs_that_cannot_be_upgraded_are_logged_with_the_reason(
    app: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    app.coord.begin_run("damaged", b"order", app.sandbox.now(), 3600.0)
    app.postpone("fits", app.module("v1").order, "tea")
    app.postpone("too many", app.module("v1").order, "tea", 2)
    assert app.runs.upgrade(app.module("v2", "def order(item): pass").order) == 1
    assert "('damaged'): its stored call cannot be loaded here" in caplog.text
    assert "('too many'): the function does not accept its arguments" in caplog.text


def test_upgrade_works_when_the_old_code_imports_a_removed_name(
    app: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = "from shlex import quote\ndef work(item): return quote(item)"
    old = app.module("v1", source)
    app.postpone("plain", old.work, "tea")
    app.postpone("needs it", old.work, old.quote)
    monkeypatch.delattr("shlex.quote")
    assert app.runs.upgrade(app.module("v2", "def work(item): pass").work) == 1


def test_run_is_upgraded_even_if_it_is_concurrently_resubmitted_with_other_code(
    app: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.postpone("run", app.module("v1").check, "tea")
    rivals, replace = [app.module("v1", SHOP.replace("ValueError", "KeyError")).check], run_upgrade.RunUpgrade._replace

    def race(upgrade: Any, replacements: Any) -> Any:
        if rivals:
            app.postpone("run", rivals.pop(), "tea")
        return replace(upgrade, replacements)

    monkeypatch.setattr(run_upgrade.RunUpgrade, "_replace", race)
    assert app.runs.upgrade(app.module("v2").check) == 1
    app.sandbox.advance(hours=1)
    assert Flow(app.coord, "run").result(WAIT_TIMEOUT) == "tea"


def test_upgrade_skips_schedules(app: Deployment) -> None:
    app.postpone("schedule:report", app.module("v1").order, "tea")
    assert app.runs.upgrade(app.module("v2").order) == 0


def test_upgrade_covers_all_runs_when_they_span_several_batches(app: Deployment) -> None:
    old = app.module("v1")
    for number in range(count := 2 * run_upgrade.BATCH_SIZE + 1):
        app.postpone(str(number), old.check, number)
    assert app.runs.upgrade(app.module("v2").check) == count
    app.sandbox.advance(hours=1)
    assert [Flow(app.coord, str(number)).result(WAIT_TIMEOUT) for number in range(count)] == [*range(count)]


@pytest.mark.parametrize("arguments", [(None,), ("order",), (len, 1), (lambda: None,)])
def test_workflow_upgrade_rejects_invalid_arguments(app: Deployment, arguments: Any) -> None:
    with pytest.raises(BadCall):
        app.runs.upgrade(*arguments)


@pytest.mark.long
def test_step_that_is_backing_off_gets_the_new_code(app: Deployment) -> None:
    source = SHOP + "def deliver(): return rayraft.step(check, retries=1, interval_seconds=3000)('tea')"
    app.suspend("run", app.module("v1", source).deliver)
    assert app.runs.upgrade(app.module("v2", source).deliver) == 1
    assert app.finish("run") == "tea"


@pytest.mark.long
def test_functions_in_the_arguments_are_upgraded_or_named_in_a_warning(
    app: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    source = SHOP + (
        "def plain(what): return 'VERSION', what\n"
        "def pipeline(stages, shop): return [each()[0] for each in (*stages.values(), shop.city)]"
    )
    old = app.module("v1", source)
    stages = {"step": partial(old.note, 1), "method": partial(old.Shop("").sell, 1), "closure": old.make("Ann")}
    app.postpone("run", old.pipeline, stages, old.Shop(partial(old.plain, 1)))
    assert app.runs.upgrade(app.module("v2", source).pipeline) == 1
    assert app.finish("run") == ["v2", "v2", "v1", "v2"]
    assert "keep the old code of 'make.<locals>.serve' in" in caplog.text


@pytest.mark.long
def test_upgrade_names_a_run_whose_backoff_cannot_suspend(app: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    source = """
import rayraft

@rayraft.step(retries=1, interval_seconds=600)
def connect(ports):
    ports.clear()
    assert "VERSION" == "v2"
    return "VERSION"

def main(*ports): return connect([*ports])
"""
    old = app.module("v1", source)
    app.suspend("suspended", old.main)
    run = Flow(app.coord, "executing", old.main, 80).start()
    app.sandbox.advance(60)
    assert app.runs.upgrade(app.module("v2", source).main) == 2
    assert "1 upgraded run(s) ('executing') are executing" in caplog.text
    assert run.terminate()  # as the warning advises
    assert run.retry()
    assert run.result(WAIT_TIMEOUT) == app.finish("suspended") == "v2"
