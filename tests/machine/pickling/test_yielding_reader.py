"""Reading large pickles in steps."""

import pickle

import pytest

from rayraft.machine.pickling import yielding_reader


def test_chunked_unpickling_and_byte_search_are_correct_across_chunk_boundaries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(yielding_reader, "CHUNK_BYTES", 1_000)
    value = [bytes(range(256)) * 1_000, "é" * 100_000, [(number, str(number)) for number in range(20_000)]]
    assert pickle.load(yielding_reader.gil_yielding_stream(pickle.dumps(value, 5))) == value
    assert all(
        yielding_reader.contains_bytes(bytes(before) + b"mark" + bytes(2_000), b"mark") for before in range(990, 1_010)
    )
    assert not yielding_reader.contains_bytes(bytes(5_000), b"mark")
