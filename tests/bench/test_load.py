"""The load generator calls a store in every style, and finds what the store has lost."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.load.definition import ClientStyle, Load, LoadResult
from rayraft.bench.load.run import (
    CLOSED_LOOP_KEY_SET_SIZE,
    LoadRun,
    Writer,
    check_key_coverage,
    run_load,
    run_with_action,
)
from rayraft.bench.load.verifier import ABSENT_KEY_VERSION, VERSION_STRUCT, WriteVerifier, version_in_value
from rayraft.bench.load.ycsb import ALL_WORKLOADS, PUT_ONLY_WORKLOAD, WORKLOADS, Operation, key_name
from rayraft.errors import BadConfiguration, ClientClosed, CommandTimeout, Overloaded
from rayraft.lab.history import Verdict
from rayraft.lab.stats import clock
from tests.bench.support import Store

RECORDS = 50
SIZE = 64


@pytest.fixture
def store() -> Iterator[Store]:
    store = Store()
    yield store
    store.pool.shutdown()


@pytest.fixture
def witness() -> WriteVerifier:
    return WriteVerifier(SIZE)


def run(
    store: Store,
    witness: WriteVerifier,
    workload: str = "A",
    style: ClientStyle = ClientStyle.PIPELINED,
    **options: Any,
) -> LoadResult:
    options = {"width": 4, "batch": 10, "operations": 400, **options}
    witness.preload_records(store, RECORDS)
    return run_load(store, Load(ALL_WORKLOADS[workload], RECORDS, style, **options), witness)


@pytest.mark.long
@pytest.mark.parametrize("style", [ClientStyle.CLOSED, ClientStyle.AWAITED, ClientStyle.PIPELINED])
@pytest.mark.parametrize("workload", ALL_WORKLOADS)
def test_every_workload_completes_without_errors_in_every_client_style(
    store: Store, witness: WriteVerifier, workload: str, style: ClientStyle
) -> None:
    result = run(store, witness, workload, style)
    found = result.recorder
    assert result.operations == len(result.latencies()) == 400
    shares = ALL_WORKLOADS[workload].proportions
    assert {kind for kind, share in shares.items() if share} == set(found.latencies)
    assert result.command_count == 400 - len(result.latencies([Operation.READ, Operation.SCAN]))
    assert not found.errors
    assert not found.stale_reads
    verification = witness.verify(store)
    assert verification.intact
    assert verification.keys == len(store.data) >= RECORDS


@pytest.mark.parametrize("batch", [10, RECORDS])
def test_batched_load_completes_every_put_without_loss(store: Store, witness: WriteVerifier, batch: int) -> None:
    """A batch may have more puts than a writer has keys. Then it puts some keys twice."""
    result = run(store, witness, "put", ClientStyle.BATCHED, operations=403, batch=batch)
    assert result.operations == result.command_count == 403
    assert witness.verify(store).intact


@pytest.mark.parametrize(("width", "batch"), [(4, 10), (1, RECORDS), (7, 7)])
def test_put_many_load_sends_batches_of_distinct_keys_from_one_writer(
    store: Store, witness: WriteVerifier, width: int, batch: int
) -> None:
    """Each command puts as many keys as asked for, all different and of one writer, even if that needs all its keys."""
    witness.preload_records(store, RECORDS)
    store.commands.clear()
    load = Load(PUT_ONLY_WORKLOAD, RECORDS, ClientStyle.MANY, width, batch, operations=403)
    result = run_load(store, load, witness)
    assert result.operations == result.command_count == sum(map(len, store.commands)) == 403
    assert {len(keys) for keys in store.commands} <= {
        batch,
        *(share % batch for share in (403 // width, 403 // width + 1)),
    }
    for keys in store.commands:
        numbers = [int(key.removeprefix("user")) for key in keys]
        assert len(set(numbers)) == len(numbers)
        assert max(numbers) < RECORDS
        assert len({number % width for number in numbers}) == 1
    assert witness.verify(store).intact


@pytest.mark.parametrize("style", [ClientStyle.PIPELINED, ClientStyle.BATCHED, ClientStyle.MANY])
def test_put_values_are_generated_before_timing_starts(
    store: Store, witness: WriteVerifier, style: ClientStyle, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[str] = []
    start, value = LoadRun.start, witness.make_value
    monkeypatch.setattr(LoadRun, "start", lambda self: (events.append("clock"), start(self)))
    monkeypatch.setattr(witness, "make_value", lambda key, version: (events.append("value"), value(key, version))[1])
    run(store, witness, "put", style)
    assert "value" in events
    assert events.index("clock") == len(events) - 1


@pytest.mark.parametrize("workload", ["A", "F", "put"])
def test_pipelined_load_keeps_the_configured_number_of_calls_in_flight(witness: WriteVerifier, workload: str) -> None:
    under_way = [0]

    def remote(*_: Any) -> Any:
        under_way.append(under_way[-1] + 1)
        return SimpleNamespace(done=lambda: False, result=lambda: under_way.append(under_way[-1] - 1))

    handle = SimpleNamespace(get=SimpleNamespace(remote=remote), put=SimpleNamespace(remote=remote))
    run_load(handle, Load(ALL_WORKLOADS[workload], RECORDS, ClientStyle.PIPELINED, 8, operations=100), witness)
    assert set(under_way[8:180]) == {7, 8}  # until the last operations are sent
    assert under_way[-1] == 0


def test_each_key_is_written_by_only_one_thread(store: Store, witness: WriteVerifier) -> None:
    """Only then are the versions of a key applied in order, whatever the threads do."""
    writers: dict[int, set[int]] = {}
    real = witness.next_value

    def next_value(key: int) -> tuple[int, bytes]:
        import threading

        writers.setdefault(key, set()).add(threading.get_ident())
        return real(key)

    witness.preload_records(store, RECORDS)
    witness.next_value = next_value  # type: ignore[method-assign]
    run_load(store, Load(WORKLOADS["W"], RECORDS, ClientStyle.CLOSED, 4, operations=1000), witness)
    assert len(writers) > 10
    assert all(len(threads) == 1 for threads in writers.values())


def test_timed_load_runs_for_its_duration_and_reports_progress(store: Store, witness: WriteVerifier) -> None:
    ticks: list[tuple[float, int]] = []
    load = Load(WORKLOADS["A"], RECORDS, ClientStyle.CLOSED, 2, seconds=0.3)
    witness.preload_records(store, RECORDS)
    result = run_load(store, load, witness, lambda seconds, done: ticks.append((seconds, done)))
    assert result.seconds >= 0.3
    assert ticks
    assert ticks == sorted(ticks)
    assert ticks[-1][1] == result.operations


def test_run_with_action_calls_the_action_under_load_and_then_stops_the_load(
    store: Store, witness: WriteVerifier
) -> None:
    """To prepare the puts of a million keys takes seconds, in which there is no load."""
    witness.preload_records(store, RECORDS)
    load, begun = Load(PUT_ONLY_WORKLOAD, RECORDS, ClientStyle.CLOSED, 2, seconds=60), list[int]()

    def act() -> str:
        begun.append(max(map(version_in_value, store.data.values())))
        return "done"

    result, found = run_with_action(store, load, witness, act, after=0.1)
    assert (found, len(begun)) == ("done", 1)
    assert begun[0] > 0
    assert result.seconds < 30
    result, _ = run_with_action(store, replace(load, seconds=0.5), witness, act, to_the_end=True)
    assert result.seconds >= 0.5
    with pytest.raises(ZeroDivisionError):
        run_with_action(store, load, witness, lambda: 1 / 0)


# --- planted faults ---------------------------------------------------------------------------------------------------


def test_verifier_reports_a_rolled_back_key_as_lost_writes(store: Store, witness: WriteVerifier) -> None:
    run(store, witness)
    key, acknowledged = next(
        (key, witness.last_acknowledged_version(key))
        for key in range(RECORDS)
        if witness.last_acknowledged_version(key) >= 2
    )
    store.data[key_name(key)] = witness.make_value(key, acknowledged - 2)
    verification = witness.verify(store)
    assert verification.lost == 2
    assert verification.damaged == 0
    assert verification.examples == [
        f"{key_name(key)} is at version {acknowledged - 2}, but version {acknowledged} was acknowledged"
    ]


def test_verifier_reports_a_missing_key_as_lost(store: Store, witness: WriteVerifier) -> None:
    run(store, witness, "C")
    del store.data[key_name(7)]
    assert witness.verify(store).lost == 1


@pytest.mark.parametrize(
    ("workload", "style"), [*(("put", style) for style in ClientStyle), ("W", ClientStyle.PIPELINED)]
)
def test_verifier_detects_acknowledged_writes_that_were_never_applied(
    store: Store, witness: WriteVerifier, workload: str, style: ClientStyle
) -> None:
    hot: set[str] = set()

    def forgetful(key: str, value: bytes) -> None:
        if version_in_value(value) > 1:
            hot.add(key)
            return
        Store.write(store, key, value)

    store.write = store.put.function = forgetful  # type: ignore[method-assign]
    run(store, witness, workload, style, operations=1000)
    verification = witness.verify(store)
    assert hot
    assert verification.lost == sum(witness.last_acknowledged_version(int(key.removeprefix("user"))) - 1 for key in hot)


def test_verifier_reports_corrupt_values_as_damaged_not_lost(store: Store, witness: WriteVerifier) -> None:
    run(store, witness)
    value = store.data[key_name(3)]
    store.data[key_name(3)] = value[:-1] + bytes([value[-1] ^ 1])
    store.data[key_name(4)] = witness.make_value(4, 10_000)  # nobody wrote that version
    store.data[key_name(5)] = b"short"
    verification = witness.verify(store)
    assert (verification.lost, verification.damaged) == (0, 3)
    assert not verification.intact


@pytest.mark.long
@pytest.mark.parametrize("style", [ClientStyle.CLOSED, ClientStyle.AWAITED, ClientStyle.PIPELINED])
@pytest.mark.parametrize("workload", ALL_WORKLOADS)
def test_recorded_history_of_a_load_is_complete_and_linearizable(
    store: Store, witness: WriteVerifier, workload: str, style: ClientStyle
) -> None:
    result = run(store, witness, workload, style)
    history = witness.verify(store).history
    both = len(result.latencies([Operation.READ_MODIFY_WRITE]))
    assert history.verdict is Verdict.LINEARIZABLE
    assert history.operations == RECORDS + 400 + both + len(store.data)
    assert history.keys >= RECORDS


@pytest.mark.parametrize("style", [ClientStyle.PIPELINED, ClientStyle.BATCHED, ClientStyle.MANY])
def test_verifier_ignores_puts_that_were_prepared_but_never_sent(
    store: Store, witness: WriteVerifier, style: ClientStyle
) -> None:
    """The keys have values of an earlier load, which must not be taken for damage."""
    WriteVerifier(SIZE + 1).preload_records(store, RECORDS)
    result = run_load(store, Load(PUT_ONLY_WORKLOAD, RECORDS, style, 4, 10, seconds=1e-9), witness)
    verification = witness.verify(store)
    assert result.operations == verification.keys == 0
    assert verification.intact


@pytest.mark.parametrize(("style", "batch"), [(ClientStyle.BATCHED, 100), (ClientStyle.MANY, 12)])
def test_recorded_history_of_batched_puts_is_linearizable(
    store: Store, witness: WriteVerifier, style: ClientStyle, batch: int
) -> None:
    run(store, witness, "put", style, batch=batch)  # of a packed one, more than one write of a key at the same time
    history = witness.verify(store).history
    assert (history.verdict, history.operations) == (Verdict.LINEARIZABLE, RECORDS + 400 + RECORDS)


def test_sampled_history_has_every_operation_of_the_sampled_keys(store: Store, witness: WriteVerifier) -> None:
    some = WriteVerifier(SIZE, every=10)
    run(store, some, "A")
    whole = Counter(one.key for one in some.operations)
    run(store, witness, "A")
    expected = Counter(one.key for one in witness.operations)
    assert set(whole) == {key_name(key) for key in range(0, RECORDS, 10)}
    assert all(expected[key] == count for key, count in whole.items())
    assert some.verify(store).history.keys == 5


@pytest.mark.parametrize("style", [ClientStyle.CLOSED, ClientStyle.AWAITED, ClientStyle.PIPELINED])
def test_stale_read_makes_the_history_non_linearizable(
    store: Store, witness: WriteVerifier, style: ClientStyle
) -> None:
    """A read must not be older than what was acknowledged, nor than what an earlier read has seen."""
    run(store, witness, "W", style)
    key = next(key for key in range(RECORDS) if witness.last_acknowledged_version(key) >= 1)
    witness.record_read(key, witness.make_value(key, witness.last_acknowledged_version(key) - 1), clock())
    verification = witness.verify(store)
    assert verification.history.verdict is Verdict.VIOLATED
    assert not verification.intact
    assert f"key '{key_name(key)}': client load: read => " in verification.history.explain()


def test_history_check_allows_reading_a_timed_out_write_but_not_a_rejected_write(
    store: Store, witness: WriteVerifier
) -> None:
    """A write that timed out may be seen later. One that was refused must never be seen."""

    def verdict() -> Verdict:
        return witness.check_history().verdict

    first, second, third = (witness.make_value(1, version) for version in range(3))
    witness.record_write(1, 0, clock())
    witness.record_failed_write(1, 1, clock(), CommandTimeout("no answer"))
    witness.record_read(1, first, clock())
    witness.record_read(1, second, clock())
    assert verdict() is Verdict.LINEARIZABLE
    witness.record_failed_write(1, 2, clock(), Overloaded("no room"))
    witness.record_failed_write(1, 3, clock(), CommandTimeout("no room", outcome_known=True))
    assert len(witness.operations) == 4
    witness.record_read(1, third, clock())
    assert verdict() is Verdict.VIOLATED


@pytest.mark.parametrize("style", [ClientStyle.CLOSED, ClientStyle.AWAITED, ClientStyle.PIPELINED])
def test_load_counts_stale_reads(store: Store, witness: WriteVerifier, style: ClientStyle) -> None:
    run(store, witness, "W", style)
    store.get.function = lambda key: witness.make_value(int(key.removeprefix("user")), 0)
    load = Load(WORKLOADS["C"], RECORDS, style, 4, operations=200)
    stale = run_load(store, load, witness).recorder.stale_reads
    assert 0 < stale <= 200


@pytest.mark.parametrize("workload", ["W", "put"])
@pytest.mark.parametrize("style", [ClientStyle.CLOSED, ClientStyle.AWAITED, ClientStyle.PIPELINED])
def test_timed_out_write_counts_as_neither_acknowledged_nor_lost(
    store: Store, witness: WriteVerifier, style: ClientStyle, workload: str
) -> None:
    count = 0

    def unsure(key: str, value: bytes) -> None:
        nonlocal count
        count += 1
        if count % 3 != 0:
            Store.write(store, key, value)
        if count % 3 != 1:
            raise CommandTimeout("no answer")

    store.put.function = unsure
    result = run(store, witness, workload, style)
    assert result.command_count + result.recorder.errors["CommandTimeout"] == 400
    assert result.recorder.errors["CommandTimeout"] > 200
    assert witness.verify(store).intact


@pytest.mark.parametrize("workload", ["W", "put"])
@pytest.mark.parametrize("style", [ClientStyle.CLOSED, ClientStyle.AWAITED, ClientStyle.PIPELINED])
def test_a_closed_client_ends_the_load(store: Store, witness: WriteVerifier, style: ClientStyle, workload: str) -> None:
    class Closed:
        def __call__(self, *_: Any) -> None:
            raise ClientClosed("closed")

        remote = __call__

    witness.preload_records(store, RECORDS)
    store.put = Closed()  # type: ignore[assignment]
    load = Load(ALL_WORKLOADS[workload], RECORDS, style, 4, seconds=60)
    result = run_load(store, load, witness)
    assert result.operations == 0
    assert 1 <= result.recorder.errors["ClientClosed"] <= 4


@pytest.mark.parametrize("end", ["over", "deadline"])
def test_load_generator_stops_at_once_without_sending_its_remaining_prepared_puts(
    store: Store, witness: WriteVerifier, end: str
) -> None:
    witness.preload_records(store, RECORDS)
    run = LoadRun(Load(PUT_ONLY_WORKLOAD, RECORDS, ClientStyle.CLOSED, 1, seconds=60), witness)
    writer, count = Writer(run, 0, store), 0

    def put(key: str, value: bytes) -> None:
        nonlocal count
        count += 1
        if count == 5:
            run.stopped, run.deadline = end == "over", clock() if end == "deadline" else float("inf")
        store.write(key, value)

    store.put.function = put
    run.start()
    writer.write(lambda: None)
    assert count == len(run.recorder.completion_times) == 5 < CLOSED_LOOP_KEY_SET_SIZE
    assert witness.verify(store).intact


# --- values and settings ----------------------------------------------------------------------------------------------


def test_generated_value_encodes_its_version(witness: WriteVerifier) -> None:
    assert [witness.next_value(5)[0] for _ in range(3)] == [0, 1, 2]
    version, value = witness.next_value(5)
    assert version_in_value(value) == version == 3
    witness.record_issued([6, 5], 7)
    assert VERSION_STRUCT.pack(7) == witness.make_value(6, 7)[: VERSION_STRUCT.size]
    assert (witness.last_issued_version(5), witness.last_issued_version(6), witness.last_issued_version(7)) == (
        7,
        7,
        ABSENT_KEY_VERSION,
    )
    assert witness.next_value(6)[0] == 8
    assert len(value) == SIZE
    assert value == witness.make_value(5, 3) != witness.make_value(5, 2)
    assert version_in_value(None) == version_in_value(b"") == ABSENT_KEY_VERSION


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({}, "needs a limit"),
        ({"seconds": 0}, "seconds must be above 0"),
        ({"operations": 1, "width": 0}, "width must be above 0"),
        ({"operations": 1, "batch": -1}, "batch must be above 0"),
        ({"operations": 1, "style": ClientStyle.CLOSED, "width": 51}, "51 writers"),
        ({"operations": 1, "style": ClientStyle.BATCHED, "width": 4}, "batches need plain puts"),
        ({"operations": 1, "style": ClientStyle.MANY, "width": 4}, "batches need plain puts"),
        (
            {"workload": PUT_ONLY_WORKLOAD, "operations": 1, "style": ClientStyle.MANY, "width": 4, "batch": 13},
            "needs 52 records",
        ),
    ],
)
def test_invalid_load_options_are_rejected(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(BadConfiguration, match=problem):
        Load(**{"workload": WORKLOADS["A"], "records": RECORDS, **options})


def test_verifier_rejects_a_value_size_smaller_than_its_header() -> None:
    with pytest.raises(BadConfiguration, match="16 bytes"):
        WriteVerifier(15)


@pytest.mark.parametrize(("records", "covered"), [(30, 16), (31, 24), (32, 32), (10, 10)])
def test_warning_counts_the_records_that_batched_puts_cover(records: int, covered: int) -> None:
    load, store = Load(PUT_ONLY_WORKLOAD, records, ClientStyle.BATCHED, 2, 8, operations=200), Store()
    run_load(store, load, WriteVerifier(16))
    with collect_warnings() as warnings:
        check_key_coverage(load)
    assert len(store.data) == covered
    assert (f"cover {covered} of" in warnings["key coverage"]) if covered < records else not warnings
