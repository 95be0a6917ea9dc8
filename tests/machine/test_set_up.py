"""A constructor that configures logging, the environment or the decimal context runs in every node process."""

import decimal
import importlib
import io
import logging
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadConfiguration, ClassNotLoadable, UpgradeFailed
from rayraft.machine.ambient.output import silenced
from rayraft.machine.ambient.settings import SET_UP_MARK, ProcessSettings, undoing_settings
from rayraft.machine.objects import ObjectMachine
from rayraft.testing import Sandbox
from tests.machine.support import saved

VARIABLE = "TILL_CURRENCY"
log = logging.getLogger("tests.till")


class Currency:
    def __setstate__(self, state: dict[str, Any]) -> None:
        self.name = os.environ.get(VARIABLE)


class Quiet:
    def __init__(self, path: str) -> None:
        self.path = path
        with open(f"{path}.runs", "a") as runs:
            runs.write("x")

    @rayraft.command
    def third(self) -> str:
        log.info("divided")
        return str(decimal.Decimal(1) / 3)


class Adjustable(Quiet):
    @rayraft.command
    def round_up_to(self, digits: int) -> None:
        decimal.setcontext(decimal.Context(prec=digits, rounding=decimal.ROUND_UP))


class Till(Adjustable):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        log.setLevel(logging.INFO)
        log.addHandler(logging.FileHandler(path))
        os.environ[VARIABLE] = "EUR"
        decimal.getcontext().prec = 4


class Priced(Till):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.currency = Currency()
        self.currency.name = "EUR"


class Precise(Till):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        decimal.getcontext().prec = 6

    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> Precise:
        return cls(old.path)


class OtherArguments(Till):
    def __init__(self, path: str, required: int) -> None:
        pass


class Broken(Till):
    def __init__(self, path: str) -> None:
        raise OSError("no such volume")


class Announcing(Till):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        log.info("ready")
        print("ready")


class Reopened(Announcing):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path, self.opened = path.upper(), 2


class KeepsHandler(Quiet):
    def __init__(self, path: str) -> None:
        self.handler = logging.FileHandler(path)
        log.addHandler(self.handler)


class KeepsLogger(Till):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.log = log

    @rayraft.command
    def count_handlers(self) -> int:
        return len(self.log.handlers)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "till.log"


@pytest.fixture
def process() -> Iterator[ProcessSettings]:
    yield (settings := ProcessSettings())
    settings.undo()


def load_in_new_process(cls: type, path: Path, process: ProcessSettings, edit: Callable[[bytes], bytes] = bytes) -> Any:
    ObjectMachine(cls, (str(path),), settings=process).save(snapshot := io.BytesIO())
    process.undo()
    machine = ObjectMachine(cls, (str(path),), blank=True, settings=process)
    for _ in range(2):  # as a follower that falls behind does
        machine.restore(io.BytesIO(edit(snapshot.getvalue())))
    return machine.instance.obj


def test_new_process_is_set_up_once_before_the_state_is_loaded(path: Path, process: ProcessSettings) -> None:
    till = load_in_new_process(Priced, path, process)
    assert (till.third(), till.currency.name, path.read_text()) == ("0.3333", "EUR", "divided\n")
    assert Path(f"{path}.runs").read_text() == "xx"


def test_constructor_without_settings_runs_once(path: Path, process: ProcessSettings) -> None:
    load_in_new_process(Quiet, path, process)
    assert Path(f"{path}.runs").read_text() == "x"


def test_snapshot_of_the_previous_release_gets_no_settings(path: Path, process: ProcessSettings) -> None:
    till = load_in_new_process(Till, path, process, lambda snapshot: snapshot.removeprefix(SET_UP_MARK))
    assert till.third() == "0." + "3" * 28


def test_plain_unpickler_skips_the_mark() -> None:
    assert pickle.loads(SET_UP_MARK + pickle.dumps({"a": 1})) == {"a": 1}


def test_process_that_cannot_be_set_up_loads_nothing(path: Path, process: ProcessSettings) -> None:
    ObjectMachine(Till, (str(path),), settings=process).save(snapshot := io.BytesIO())
    process.undo()
    machine = ObjectMachine(Till, (str(path / "missing" / "log"),), blank=True, settings=process)
    with pytest.raises(ClassNotLoadable, match="runs in every node process, but here it has raised NotADirectoryError"):
        machine.restore(io.BytesIO(snapshot.getvalue()))


@pytest.mark.parametrize(("folder", "counts"), [("site-packages", False), ("own", True)])
def test_import_counts_only_for_an_own_module_and_is_never_undone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, counts: bool
) -> None:
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "noisy.py").write_text(
        f"import logging, os\nos.environ['{VARIABLE}'] = 'USD'\nlogging.getLogger('noisy.{folder}').setLevel(1)"
    )
    monkeypatch.syspath_prepend(tmp_path / folder)
    with undoing_settings() as changes:
        importlib.import_module("noisy")
        logging.getLogger("noisy.new")
    del sys.modules["noisy"]
    logging.getLogger(f"noisy.{folder}").setLevel(logging.NOTSET)
    assert (changes.has_any, os.environ.pop(VARIABLE)) == (counts, "USD")


def test_upgrades_replace_the_settings_and_a_closed_sandbox_leaves_none(path: Path) -> None:
    with Sandbox() as sandbox:
        till = sandbox.start(Quiet, args=(str(path),), name="till")
        for cls, third in [(Till, "0.3333"), (Precise, "0.333333"), (OtherArguments, "0." + "3" * 28)]:
            till.cluster.upgrade(cls)
            assert till.third() == third
            sandbox.restart("till")
            assert till.third() == third
    assert path.read_text() == "divided\n" * 4
    assert (log.handlers, log.level, os.environ.get(VARIABLE), decimal.getcontext().prec) == ([], 0, None, 28)


def test_settings_survive_a_refused_upgrade_and_a_change_of_arguments(path: Path) -> None:
    with Sandbox() as sandbox:
        till = sandbox.start(Till, args=(str(path),), name="till")
        with pytest.raises(UpgradeFailed, match="no such volume"):
            till.cluster.upgrade(Broken)
        assert till.third() == "0.3333"
        till.cluster.upgrade(OtherArguments)
        assert till.third() == "0.3333"
    assert path.read_text() == "divided\n" * 2


def test_only_a_constructor_that_sets_up_the_process_is_heard(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Sandbox() as sandbox:
        till = sandbox.start(Announcing, args=(str(path),), name="till")
        till.cluster.upgrade(Reopened, dry_run=True)
        assert path.read_text() == capsys.readouterr().out == "ready\n"
        till.cluster.upgrade(Reopened)
        assert (path.read_text(), capsys.readouterr().out) == ("ready\n" * 2, "ready\n")


def test_threads_may_end_their_silence_in_any_order(capsys: pytest.CaptureFixture[str]) -> None:
    factory, steps = logging.getLogRecordFactory(), threading.Barrier(2)

    def check() -> None:
        with silenced():
            steps.wait()
            steps.wait()
            print("dropped")

    with silenced():
        (thread := threading.Thread(target=check)).start()
        steps.wait()
    print("shown")
    steps.wait()
    thread.join()
    assert (capsys.readouterr().out, logging.getLogRecordFactory()) == ("shown\n", factory)


def test_refusal_of_a_kept_handler_has_a_remedy_that_works(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "handlers", [])
    with Sandbox() as sandbox:
        with pytest.raises(BadConfiguration, match=r"self.handler is a logging.FileHandler.*may keep that logger"):
            sandbox.start(KeepsHandler, args=(str(path),))
        till = sandbox.start(KeepsLogger, args=(str(path),), name="till")
        sandbox.restart("till")
        assert till.count_handlers() == 1


@pytest.mark.parametrize("cls", [Adjustable, Till])
def test_snapshot_has_the_decimal_context_that_commands_have_left(cls: type, path: Path) -> None:
    def in_new_process(snapshot: bytes | None) -> tuple[str, bytes]:
        with decimal.localcontext(decimal.Context()):
            machine = ObjectMachine(cls, (str(path),), blank=snapshot is not None)
            if snapshot is None:
                initial, third = saved(machine), machine.instance.obj.third()
                machine.instance.obj.round_up_to(2)
                snapshot = saved(machine)
                machine.restore(io.BytesIO(initial))
                assert (machine.instance.obj.third(), b"getcontext" in initial) == (third, False)
            machine.restore(io.BytesIO(snapshot))
            result = machine.instance.obj.third(), saved(machine)
            machine.instance.process_settings.undo()
            return result

    _, snapshot = in_new_process(None)
    third, snapshot = in_new_process(snapshot)
    assert third == in_new_process(snapshot)[0] == "0.34"


def test_upgrade_keeps_the_decimal_fields_that_commands_have_changed(path: Path) -> None:
    with Sandbox() as sandbox:
        till = sandbox.start(Till, args=(str(path),), name="till")
        till.round_up_to(4)  # the constructor's precision, so only the rounding changes
        till.cluster.upgrade(Precise)
        assert till.third() == "0.333334"
        till.round_up_to(2)
        sandbox.restart("till")
        assert till.third() == "0.34"
