"""A state of which pickling is known to lose something is refused, and each remedy works."""

import copy
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.machine.wire.requests import SAFE_ROLLBACK_RULES
from rayraft.testing import Sandbox
from tests.machine.support import ask, restored, run, saved

pytestmark = pytest.mark.usefixtures("latest_rules")


class Policy:
    def __init__(self) -> None:
        self.retries = 3


DEFAULT_POLICY = Policy()


class Tally(Counter[str]):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.history: dict[str, list[int]] = {"a": []}


class Holder:
    def __init__(self, make: Callable[[], Any]) -> None:
        self.held = make()

    @rayraft.command
    def reset(self) -> None:
        self.held = DEFAULT_POLICY


class Window:
    """Once it is opened, it reads its buffer through a view."""

    def __init__(self) -> None:
        self.buffer = bytearray(2)
        self.view: Any = None

    @rayraft.command
    def open(self) -> None:
        self.view = memoryview(self.buffer)

    @rayraft.command
    def shut(self) -> None:
        self.view = None

    @rayraft.command
    def write(self, value: int) -> None:
        self.buffer[0] = value

    @rayraft.command(atomic=True)
    def fail(self) -> None:
        self.buffer[1] = 1
        raise KeyError

    @rayraft.query
    def read(self) -> list[int]:
        return list(self.view)


class Rebuilding(Window):
    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.view = memoryview(self.buffer)


class Omitting(Rebuilding):
    def __getstate__(self) -> dict[str, Any]:
        return {"buffer": self.buffer}


class Edited(Window):
    pass


class Copying(Window):
    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> Any:
        new = cls.__new__(cls)
        new.__dict__.update(old.__dict__)
        return new


class Opening(Window):
    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> Any:
        new = cls()
        new.open()
        return new


def opened(cls: type = Window) -> ObjectMachine:
    machine = ObjectMachine(cls)
    run(machine, "open")
    return machine


def upgrade(machine: ObjectMachine, cls: type) -> None:
    state, losses = machine.upgrades.prepare(machine.instance.load_packed_class(pack_class(cls)))
    machine.upgrades.dry_run(state, pack_class(cls), losses=losses)
    run(machine, UPGRADE_COMMAND, machine.version, pack_class(cls))


def check(make: Callable[[], Any]) -> None:
    ObjectMachine(Holder, (make,)).snapshots.check_picklable()


def used_tally() -> Tally:
    tally = Tally()
    tally.history["a"].append(1)
    return tally


@pytest.mark.parametrize(
    ("make", "what"),
    [
        (lambda: memoryview(bytearray(2)), "a memoryview"),
        (lambda: [{"policy": DEFAULT_POLICY}], "the constant DEFAULT_POLICY"),
    ],
)
def test_loss_refuses_a_start(make: Callable[[], Any], what: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=f"the attribute 'held' of Holder .*{what}"):
        check(make)


def test_nested_attributes_of_a_counter_are_saved() -> None:
    machine = ObjectMachine(Holder, (used_tally,))
    assert restored(Holder, saved(machine), list)._object.held.history == {"a": [1]}


def test_copy_of_a_constant_is_saved() -> None:
    machine = ObjectMachine(Holder, (lambda: copy.copy(DEFAULT_POLICY),))
    assert restored(Holder, saved(machine), list)._object.held.retries == 3


class Configured:
    def __init__(self) -> None:
        self.policy = DEFAULT_POLICY

    @rayraft.command(atomic=True)
    def relax(self) -> int:
        self.policy.retries += 1
        return self.policy.retries


@dataclass
class WithField:
    policy: Policy = Policy()  # noqa: RUF009
    relax = Configured.relax


@pytest.mark.parametrize("cls", [Configured, WithField])
def test_constant_that_only_builds_the_object_is_no_loss(cls: type) -> None:
    machine = ObjectMachine(cls)
    machine.snapshots.check_picklable()
    assert run(restored(cls, saved(machine)), "relax") == 4


def test_constant_of_a_constructor_that_a_command_calls_is_a_loss() -> None:
    class Resetting(Configured):
        @rayraft.command
        def reset(self) -> None:
            Configured.__init__(self)

    with pytest.raises(rayraft.BadConfiguration, match="DEFAULT_POLICY"):
        ObjectMachine(Resetting).snapshots.check_picklable()


def test_constant_that_only_the_code_in_the_state_uses_is_no_loss() -> None:
    class Order:
        def retries(self) -> int:
            return DEFAULT_POLICY.retries

    assert restored(Holder, saved(ObjectMachine(Holder, (Order,))), list)._object.held.retries() == 3


def test_loss_in_a_class_attribute_fails_the_snapshot() -> None:
    class Shared(Window):
        views: ClassVar[list[Any]] = []

    machine = ObjectMachine(Shared)
    Shared.views.append(memoryview(machine._object.buffer))
    with pytest.raises(StateNotPreserved, match=r"the state of Shared.*a memoryview"):
        saved(machine)


def test_later_loss_fails_the_snapshot_until_a_command_removes_it() -> None:
    with Sandbox() as sandbox:
        window = sandbox.start(Window)
        window.open()
        with pytest.raises(rayraft.BadConfiguration, match=r"log was not compacted.*'view' of Window.*a memoryview"):
            sandbox.restart()
        window.write(7)
        assert window.read() == [7, 0]
        window.shut()
        sandbox.restart()
        window.open()
        assert window.read() == [7, 0]


@pytest.mark.parametrize("cls", [Rebuilding, Omitting])
def test_upgrade_to_a_class_that_rebuilds_the_value_lets_snapshots_succeed(cls: type) -> None:
    machine = opened()
    with pytest.raises(StateNotPreserved):
        saved(machine)
    upgrade(machine, cls)
    machine = restored(Window, saved(machine))
    run(machine, "write", 7)
    assert ask(machine, "read") == [7, 0]


def test_upgrade_that_would_detach_a_view_needs_the_hook_that_it_prints() -> None:
    machine = opened()
    with pytest.raises(rayraft.UpgradeFailed, match=r"(?s)'view' of Edited.*new.__dict__.update\(old.__dict__\)"):
        upgrade(machine, Edited)
    upgrade(machine, Copying)
    assert ask(restored(Window, saved(machine)), "read") == [0, 0]


def test_migration_that_creates_a_loss_is_refused() -> None:
    with pytest.raises(rayraft.UpgradeFailed, match=r"'view' of Opening.*a memoryview"):
        upgrade(ObjectMachine(Window), Opening)


def test_atomic_command_whose_rollback_would_detach_a_view_does_not_run(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = opened()
    with pytest.raises(rayraft.BadCall, match=r"did not run.*a memoryview"):
        run(machine, "fail")
    run(machine, "write", 7)
    assert ask(machine, "read") == [7, 0]
    with pytest.raises(KeyError):
        run(opened(Rebuilding), "fail")
    monkeypatch.setattr(APPLY_CONTEXT, "rules", SAFE_ROLLBACK_RULES - 1)  # an older log replays as it ran
    with pytest.raises(KeyError):
        run(machine, "fail")


def test_attribute_that_only_the_constructor_creates_refuses_a_start() -> None:
    class Forgetful(Window):
        def __getstate__(self) -> dict[str, Any]:
            return {"buffer": self.buffer}

    class WithDefault(Forgetful):
        view = None

    with pytest.raises(rayraft.BadConfiguration, match="Forgetful would lack 'view'"):
        ObjectMachine(Forgetful).snapshots.check_picklable()
    ObjectMachine(WithDefault).snapshots.check_picklable()


def test_views_of_an_object_array_are_refused_unless_all_are_read_only() -> None:
    names = pytest.importorskip("numpy").array(["a", None, "b"])
    with pytest.raises(rayraft.BadConfiguration, match="shares memory"):
        check(lambda: [names, names[1:]])
    names.flags.writeable = False
    check(lambda: [names, names[1:]])


@pytest.mark.long
@pytest.mark.parametrize("order", [1, -1])
def test_array_that_shares_memory_with_a_pandas_object_is_refused(order: int) -> None:
    np, pd = pytest.importorskip("numpy"), pytest.importorskip("pandas")
    values = np.zeros((3, 2))
    frame = pd.DataFrame(values, copy=False)
    for pair in ([values, frame], [frame.to_numpy(), frame], [values, pd.Series(values[:, 0], copy=False)]):
        with pytest.raises(rayraft.BadConfiguration, match=r"shares memory.*\.copy\(\)"):
            check(pair[::order].copy)
        check([pair[0].copy(), pair[1]][::order].copy)


@pytest.mark.long
def test_ordinary_pandas_and_scikit_learn_states_are_no_loss() -> None:
    pd = pytest.importorskip("pandas")
    pipeline = pytest.importorskip("sklearn.pipeline").make_pipeline(
        pytest.importorskip("sklearn.preprocessing").StandardScaler(),
        pytest.importorskip("sklearn.linear_model").LogisticRegression(),
    )
    frame = pd.DataFrame({"a": [1.0, 2.0, 3.0], "b": [2.0, 1.0, 0.0], "y": [0, 1, 1]}, index=[7, 5, 9])
    features = frame[["a", "b"]]
    pipeline.set_output(transform="pandas").fit(features, frame["y"])
    parts = [frame, features, frame["a"], frame.iloc[:2], frame.set_index(["a", "y"]), frame.index.to_numpy(), pipeline]
    parts += [frame.astype("category"), frame.set_index(pd.date_range("2020", periods=3, tz="UTC")), frame.columns]
    parts += [frame.groupby(pd.cut(frame["a"], 2), observed=True).sum()]
    assert restored(Holder, saved(ObjectMachine(Holder, (parts.copy,))), list)._object.held[0].equals(frame)
