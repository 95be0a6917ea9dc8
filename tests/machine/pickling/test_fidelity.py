"""An object that goes through pickle round trips behaves like one that does not."""

import io
import pickle
import weakref
from contextlib import nullcontext
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import ClassNotLoadable, StateDiverged
from rayraft.machine.api.decorators import command
from rayraft.machine.checks import determinism
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.recursion import dump_object, dumps, use_compact_pickle_memo
from rayraft.machine.pickling.unpickling import load_object
from tests.machine.support import restored, run, saved

MISSING = object()


def reloaded(value: Any) -> Any:
    """Make two round trips, because a loaded array has a different base than a new one."""
    for _ in range(2):
        data = dumps(value)
        assert b"rayraft" not in data
        value = pickle.loads(data)
    return value


@pytest.mark.parametrize("memo", [nullcontext, use_compact_pickle_memo])
@pytest.mark.parametrize("dtype", ["f8", ">i4", "m8[s]"])
@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("kept", [slice(None), slice(None, None, -1), slice(2, None)])
def test_views_share_memory(memo: Any, dtype: str, order: str, kept: slice) -> None:
    np = pytest.importorskip("numpy")
    base = np.arange(24).reshape(4, 6).astype(dtype, order=order)
    arrays = [base, base.T, base[1:], base[:0:-1, ::2], np.broadcast_to(base[1], (3, 6)), base[2, 2, ...]][kept]
    with memo():
        copies = reloaded(arrays)
    arrays[0] += 1
    copies[0] += 1
    for array, copy in zip(arrays, copies, strict=True):
        assert (copy.tolist(), copy.dtype, copy.flags.writeable) == (array.tolist(), dtype, array.flags.writeable)
    assert b"core" not in dumps(arrays)  # NumPy 2 renamed this package


def test_views_and_weak_references_are_saved_together() -> None:
    np = pytest.importorskip("numpy")
    base = np.arange(100_000)
    base, view, reference, dead = reloaded([base, base[1:], weakref.ref(base), weakref.proxy(set())])
    assert np.shares_memory(base, view)
    assert reference() is base
    with pytest.raises(ReferenceError):
        len(dead)


def test_slices_do_not_store_their_base() -> None:
    base = pytest.importorskip("numpy").arange(100_000).reshape(10, -1)
    for slices in [base[0, :4], base[0, 2:6], base[9, :4]], [base[:, 0], base[:, 1]]:
        assert len(dumps(slices)) < 1000
        assert repr(reloaded(slices)) == repr(slices)


def test_arrays_keep_their_flags_and_buffers() -> None:
    np = pytest.importorskip("numpy")
    for array in (
        np.ones(3),
        np.ones(0),
        np.array([None]),
        np.ones(2, "i1,f8"),
        np.array("ab"),
        np.ma.array([1], mask=[0]),
    ):
        array.flags.writeable = False
        assert (repr(reloaded(array)), reloaded(array).flags.writeable) == (repr(array), False)
    reloaded(np.ones(3)).resize(9, refcheck=False)
    for offset in 0, 2:
        buffer = bytearray(8)
        view, buffer = reloaded([np.frombuffer(buffer, "B", offset=offset), buffer])
        buffer[-1] = 7
        assert view[-1] == 7


@pytest.mark.long
def test_frames_that_copy_on_write_stay_independent() -> None:
    frame = pytest.importorskip("pandas", "3").DataFrame({"a": [1, 2, 3], "b": list("xyz")})
    frame, head, column, shallow = reloaded([frame, frame[:2], frame["a"], frame.copy(deep=False)])
    frame.loc[0, "a"] = 9
    assert head["a"][0] == column[0] == shallow["a"][0] == 1


@pytest.mark.long
@pytest.mark.parametrize("direction", [1, -1])
def test_tensors_keep_storage_and_gradients(direction: int) -> None:
    torch, np = pytest.importorskip("torch"), pytest.importorskip("numpy")
    flat, array, exported = torch.zeros(9), np.zeros(9), torch.zeros(9)
    for pair in (
        [flat, torch.nn.Parameter(flat[7:])],
        [array, torch.from_numpy(array[7:])],
        [exported, exported.numpy()],
    ):
        whole, part = reloaded(pair[::direction])[::direction]
        whole += 1
        assert part[-1] == 1
    assert len(dumps(torch.zeros(100_000)[:3])) < 1000
    assert reloaded(torch.ones(2, dtype=torch.uint16)).tolist() == [1, 1]
    model = torch.nn.Linear(2, 1)
    model(torch.ones(2)).backward()
    model.optimizer = torch.optim.Adam(model.parameters())
    model.parts = [model]
    copy = load_object(type(model), dump_object(model))
    model.optimizer.step()
    copy.optimizer.step()
    assert copy.parts[0] is copy
    assert torch.equal(copy.weight, model.weight)


class Whole:
    UNSET = object()

    def __init__(self) -> None:
        self.count, self.table = 0, {0: 0}
        self.part = SimpleNamespace(owner=self, callback=self.bump, marks=[MISSING, self.UNSET])
        self.keys, self.proxy = self.table.keys(), MappingProxyType(self.table)

    def bump(self) -> None:
        self.count += 1

    @command
    def check(self) -> int:
        self.part.callback()
        self.table[self.count] = 0
        assert (self.part.owner, self.part.marks) == (self, [MISSING, self.UNSET])
        assert [*self.keys] == [*self.proxy] == [*self.table]
        return self.count

    @command(atomic=True)
    def fail(self) -> None:
        self.bump()
        raise KeyError


class WithHook(Whole):
    def __setstate__(self, state: Any) -> None:
        vars(self).update(state)


def class_from_a_script() -> type:
    class ByValue(Whole):
        UNSET = object()

    return ByValue


@pytest.mark.parametrize("cls", [Whole, WithHook, class_from_a_script()])
def test_identities_survive_snapshots_and_rollbacks(cls: type) -> None:
    machine = restored(cls, saved(ObjectMachine(cls)))
    assert machine.digest() == ObjectMachine(cls).digest()
    assert run(machine, "check") == 1
    with pytest.raises(KeyError):
        run(machine, "fail")
    assert run(machine, "check") == 2


@pytest.mark.parametrize("cls", [Whole, WithHook])
def test_plain_pickle_loads_a_copy_of_the_object(cls: type) -> None:
    data = dump_object(cls())
    assert pickle.loads(data)["part"].owner.count == 0


class Doubling(Whole):
    def bump(self) -> None:
        self.count += 2


class Migrating(Doubling):
    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> Any:
        new = cls.__new__(cls)
        vars(new).update(vars(old))
        return new


@pytest.mark.parametrize("cls", [Doubling, Migrating])
def test_references_to_the_object_follow_an_upgrade(cls: type) -> None:
    machine = ObjectMachine(Whole)
    machine.upgrades.dry_run(machine.upgrades.pickled_state(), pack_class(cls))
    run(machine, UPGRADE_COMMAND, 0, pack_class(cls), True)
    assert run(machine, "check") == 2
    assert run(restored(Whole, saved(machine)), "check") == 4


class Lossy:
    def __init__(self) -> None:
        self.free = set(range(100))
        self.windows: list[Any] = []

    @command
    def rotate(self) -> int:
        self.free.add(taken := self.free.pop())
        return taken


def test_determinism_check_compares_runs_with_and_without_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(determinism, "find_first_divergence", lambda *_: None)
    determinism.check_determinism(Whole, [("check", ())] * 2)
    with pytest.raises(StateDiverged, match=r"call 2 of 2, rotate\(\), behaves differently.*its result"):
        determinism.check_determinism(Lossy, [("rotate", ())] * 2)


def test_object_that_forwards_attributes_loads() -> None:
    class Forwarding(Lossy):
        def __getattr__(self, name: str) -> Any:
            return getattr(self.windows, name)

    machine = ObjectMachine(Forwarding)
    data = saved(machine)
    machine.instance.discard_state()
    machine.restore(io.BytesIO(data))
    assert machine._object.copy() == []


def test_any_failure_to_unpickle_has_a_named_error() -> None:
    class Picky(Lossy):
        def __setstate__(self, state: Any) -> None:
            raise ValueError("incompatible dtype")

    machine = ObjectMachine(Picky)
    with pytest.raises(ClassNotLoadable, match=r"ValueError: incompatible dtype.*previous versions"):
        machine.restore(io.BytesIO(saved(machine)))


@pytest.mark.long
@pytest.mark.parametrize("dtype", ["int64", "Int64", "str", "category", "datetime64[ns, UTC]"])
def test_write_to_a_frame_or_series_does_not_reach_what_was_taken_from_it(dtype: str) -> None:
    pd = pytest.importorskip("pandas")
    frame, series = pd.DataFrame({"a": [1, 2]}).astype(dtype), pd.Series([1, 2]).astype(dtype)
    frame, series, *taken = reloaded([frame, series, frame["a"], frame.set_index("a").index, pd.Index(series)])
    before = repr(taken)
    frame.iloc[0, 0] = series.iloc[0] = series.iloc[1]
    assert repr(taken) == before or pd.__version__.startswith("2.")  # its views do share writes


@pytest.mark.long
def test_optimizer_keeps_the_attributes_of_its_subclass() -> None:
    torch = pytest.importorskip("torch")
    optimizer = torch.optim.LBFGS(torch.nn.Linear(1, 1).parameters())
    scheduler = reloaded(torch.optim.lr_scheduler.StepLR(optimizer, 1))
    assert scheduler.optimizer.step(lambda: 1.0) == 1.0
