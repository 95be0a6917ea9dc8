"""Large results are copied as little as possible, and their encoding is that of an ordinary pickle."""

import io
import pickle
import random
import threading
import tracemalloc
from typing import Any

import pytest

from rayraft.machine.calls import (
    Raised,
    decode_call,
    decode_results,
    encode_call,
    encode_results,
    freeze_result,
    unwrap_result,
)
from rayraft.machine.pickling.buffer_streams import PartStream
from rayraft.machine.wire import large_results
from rayraft.machine.wire.large_results import RESULTS_END, RESULTS_START, ResultSizeBudget, read_results, write_results
from rayraft.util.buffers import LARGE_BYTES

DATA = random.Random(0).randbytes(LARGE_BYTES + 1)


def chunks_of(results: list[Any]) -> Any:
    stream: Any = PartStream()
    stream.write(RESULTS_START)
    write_results(results, {}, stream, may_stop=False)
    stream.write(RESULTS_END)
    stream.seek(0)
    return stream.take(stream.size)


def test_part_stream_behaves_like_a_file() -> None:
    rng, stream, model = random.Random(0), PartStream(), io.BytesIO()
    for _ in range(2_000):
        data, position = bytes(rng.choices(b"abcd\n", k=rng.randrange(20))), rng.randint(0, stream.size)
        calls: list[Any] = [("write", data), ("seek", position), ("read", len(data)), ("readline",), ("truncate",)]
        name, *args = rng.choice(calls)
        found, expected = getattr(stream, name)(*args), getattr(model, name)(*args)
        assert found == expected or name in ("seek", "truncate")
        assert (stream.tell(), stream.size) == (model.tell(), len(model.getvalue()))


def test_large_result_is_copied_once_on_each_side(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "MAX_INLINE_RESULT_BYTES", 1_000)
    monkeypatch.setattr(large_results, "MAX_INLINE_PICKLING_SECONDS", 1_000)
    state = bytearray(DATA)
    tracemalloc.start()
    try:
        chunks = chunks_of([ResultSizeBudget().freeze(state)])
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(DATA)
        state.clear()
        [result] = read_results(chunks, print)
        value = unwrap_result(result)
        assert tracemalloc.get_traced_memory()[1] < 2.5 * len(DATA)
    finally:
        tracemalloc.stop()
    value[0] ^= 1
    assert unwrap_result(result) == DATA


def test_old_and_new_clients_read_the_same_results() -> None:
    chunks = chunks_of([DATA, [DATA[:200_000]], 1, DATA, Raised.of(KeyError())])
    for *results, failed in (read_results(chunks, print), decode_results(b"".join(chunks))):
        assert [*map(unwrap_result, results)] == [DATA, [DATA[:200_000]], 1, DATA]
        assert type(failed.error()) is KeyError


def test_sessions_store_the_bytes_of_an_ordinary_pickle() -> None:
    value = (bytearray(DATA), [*range(50_000)], DATA)
    results: list[Any] = [[*range(50_000)], freeze_result(value)]
    assert results[1].data == pickle.dumps(value, 5)
    assert encode_results(results) == pickle.dumps(results, 5)


@pytest.mark.parametrize("is_query", [True, False])
def test_unpicklable_result_leaves_the_state_resizable(is_query: bool) -> None:
    state = bytearray(200_000)
    with pytest.raises(TypeError) as caught:
        (ResultSizeBudget().freeze if is_query else freeze_result)((state, threading.local()))
    state.clear()
    assert caught.traceback


@pytest.mark.parametrize("role", ["argument", "command result", "query result"])
def test_reducer_may_reuse_its_buffer(role: str) -> None:
    scratch = bytearray(100_000)

    class Frame:
        def __reduce__(self) -> Any:
            scratch[0] += 1
            return bytes, (pickle.PickleBuffer(scratch),)

    value = [scratch, Frame(), Frame()]
    if role == "argument":
        [received] = decode_call(encode_call("put", (value,), {})).args
    else:
        received = unwrap_result((freeze_result if role == "command result" else ResultSizeBudget().freeze)(value))
    assert [each[0] for each in received] == [0, 1, 2]
