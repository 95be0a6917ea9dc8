"""A command on a `DiskDict` ends, holds a bounded amount of memory, and loses no change in silence."""

import array
import pickle
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy
import pytest

import rayraft
from rayraft import DiskDict
from rayraft.machine.calls import encode_call
from rayraft.machine.disk import disk_dict, rows
from rayraft.machine.disk.references import Sharing, sharing
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import CommandBatch, encode_batch, encode_timer_request
from rayraft.raft.types import Entry, EntryKind
from rayraft.storage.state.state_db import StateDatabase
from tests.machine.disk.support import FlakyEngine, on_engine
from tests.machine.support import run


class Store:
    def __init__(self) -> None:
        self.items: DiskDict[Any, Any] = DiskDict()
        self.kept: Any = None

    @rayraft.command
    def do(self, work: Callable[[Store], Any]) -> Any:
        return work(self)


@pytest.mark.parametrize(
    ("keys", "step"),
    [(iter, 100), (reversed, -100), (DiskDict.irange, 100), (lambda d: (key for key, _ in d.items()), 100)],
)
def test_endlessly_reinserting_keys_during_iteration_raises(
    keys: Any, step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_dict, "MAX_EXTRA_STEPS", 10)
    monkeypatch.setattr(disk_dict, "MAX_EXTRA_RANGE_STEPS", 10)

    def postpone(self: Store) -> None:
        self.items.update({1: "a", 2: "b", 3: "c"})
        for key in keys(self.items):
            self.items[key + step] = self.items.pop(key)

    machine = on_engine(Store)
    for attempt in (lambda: run(machine, "do", postpone), lambda: postpone(Store())):
        with pytest.raises(RuntimeError, match="3 keys has reached its limit of 16 steps"):
            attempt()
    assert run(machine, "do", lambda self: sorted(self.items.values())) == ["a", "b", "c"]


def test_iteration_visits_keys_reinserted_ahead_of_the_cursor() -> None:
    alarms = DiskDict({1: "a", 2: "b"})
    for key in alarms:
        if key < 1000:
            alarms[key + 10] = alarms.pop(key)
    assert alarms == {1001: "a", 1002: "b"}


def frame(size: int) -> Any:
    pandas = pytest.importorskip("pandas")
    return pandas.DataFrame({"x": numpy.zeros(size // 8), "y": 1})


VALUES: dict[str, Callable[[int], Any]] = {
    "bytearray": bytearray,
    "array": lambda size: [array.array("b", [1]), bytes(size)],
    "ndarray": lambda size: {"x": numpy.zeros((2, size // 16)), "mean": numpy.float32(1)},
    "objects": lambda size: numpy.array([bytearray(size), None], dtype=object),
    "DataFrame": frame,
}
JOBS: dict[str, Callable[[Store], Any]] = {
    "scan": lambda self: sum(1 for _ in self.items.values()),
    "copy": lambda self: len(self.items.copy()),
    "union": lambda self: len(DiskDict() | self.items),
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "job"), [*((kind, "scan") for kind in VALUES), ("ndarray", "copy"), ("array", "union")]
)
def test_scanning_or_copying_a_disk_dict_uses_bounded_memory(
    kind: str, job: str, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    size, count, database = 50_000, 60, StateDatabase(tmp_path)
    monkeypatch.setattr(rows, "MAX_OPEN_BYTES", size)
    monkeypatch.setattr(disk_dict, "COPY_BATCH_BYTES", size)
    monkeypatch.setattr("rayraft.storage.state.state_db.MAX_PAGE_BYTES", size)
    machine = on_engine(Store, engine=database)
    try:
        run(machine, "do", lambda self: self.items.update((number, VALUES[kind](size)) for number in range(count)))
        tracemalloc.start()
        assert run(machine, "do", JOBS[job]) == count
        assert tracemalloc.get_traced_memory()[1] < size * count / 2
    finally:
        tracemalloc.stop()
        database.close()


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "reach"),
    [
        (lambda: numpy.zeros((4, 4)), lambda value: value[1:].T[0]),
        (lambda: numpy.zeros(4), lambda value: value.data),
        (lambda: numpy.zeros(4), lambda value: value.flat),
        (lambda: numpy.zeros(4, "i4,f4"), lambda value: value[0]),
        (lambda: numpy.ma.array([1, 2], mask=[False, True]), lambda value: value.data),
        (lambda: numpy.array([[1], None], dtype=object), lambda value: value[0]),
        (lambda: array.array("b", [1]), numpy.asarray),
        (lambda: frame(32), lambda value: value["x"].array),
        (lambda: frame(32), lambda value: value.loc),
    ],
)
def test_array_view_of_a_stored_value_is_detected_as_a_reference_to_that_value(
    make: Callable[[], Any], reach: Callable[[Any], Any]
) -> None:
    for holder in [(make(),), (pickle.loads(pickle.dumps(make(), 5)),)]:
        assert sharing(holder) == Sharing.NONE
        view = reach(holder[0])
        assert sharing(holder) >= Sharing.PART
        del view


@pytest.mark.parametrize(
    ("make", "view"),
    [
        (lambda: numpy.zeros(4), lambda whole: whole[:2]),
        (lambda: numpy.zeros(8)[4:], lambda whole: whole[:2]),
        (lambda: numpy.zeros(4), lambda whole: numpy.lib.stride_tricks.as_strided(whole, (2,))),
        (lambda: bytearray(4), lambda whole: numpy.frombuffer(whole, "u1")),
    ],
)
def test_view_inside_a_value_writes_through_until_the_command_ends(
    make: Callable[[], Any], view: Callable[[Any], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(self: Store) -> None:
        self.items["row"] = {"whole": make()}
        self.items["row"]["view"] = view(self.items["row"]["whole"])
        for number in range(10):
            self.items[number] = [bytes(10_000)]
        self.items["row"]["view"][0] = 7

    monkeypatch.setattr(rows, "MAX_OPEN_BYTES", 10_000)
    machine = on_engine(Store)
    run(machine, "do", write)
    assert run(machine, "do", lambda self: self.items["row"]["whole"][0]) == 7


@pytest.mark.long
def test_data_frame_whose_columns_share_a_buffer_can_be_released() -> None:
    holder = (pytest.importorskip("pandas").DataFrame(numpy.zeros((4, 3))),)
    del holder[0][1]
    assert sharing(holder) == Sharing.NONE


def test_command_waits_for_a_busy_storage_engine_instead_of_overfilling_the_write_buffer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class SlowEngine(FlakyEngine):
        def write(self, *args: Any) -> bool:
            is_written, self.busy_chance = super().write(*args), 1
            return is_written

        def wait_until_idle(self, seconds: float) -> None:
            self.busy_chance = 0

    monkeypatch.setattr(rows, "MAX_COMMAND_BUFFER_BYTES", 1_000_000)
    machine = on_engine(Store, engine=SlowEngine(busy_chance=1))
    run(machine, "do", lambda self: len(DiskDict((number, bytes(100_000)) for number in range(50))))
    assert machine.rows.buffered_bytes < 1_500_000


@pytest.mark.parametrize("limits_iteration", [False, True])
def test_disk_dict_iteration_limit_does_not_apply_to_log_entries_from_older_versions(
    limits_iteration: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_dict, "MAX_EXTRA_RANGE_STEPS", 10)

    def crawl(self: Store) -> None:
        self.items[0] = 0
        for key in self.items.irange(0, 99):
            self.items[key + 1] = 0

    machine = on_engine(Store)
    batch = CommandBatch(0, [encode_timer_request([encode_call("do", (crawl,), {})])], 0, True, limits_iteration)
    ReplicatedMachine(machine).apply(Entry(1, 1, EntryKind.COMMAND, encode_batch(batch)))
    assert len(machine._object.items) == (13 if limits_iteration else 101)
