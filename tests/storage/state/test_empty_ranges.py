"""Scans skip runs of tombstones, and still return exactly the rows that exist."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.storage.state import state_db
from rayraft.storage.state.state_db import EmptyRanges, StateDatabase

KEYS = sorted(bytes([first]) + suffix for first in range(1, 15) for suffix in (b"", b"\0", b"\0\0", b"x"))


@pytest.fixture
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StateDatabase]:
    monkeypatch.setattr(state_db, "SLOW_STEP_SECONDS", 0.0)
    database = StateDatabase(tmp_path / "state")
    yield database
    database.close()


def check_against_a_model(database: StateDatabase, seed: int) -> None:
    rng, model = random.Random(seed), dict[bytes, bytes]()
    for step in range(1500):
        rows = {key: rng.choice([None, None, b"%d" % step]) for key in rng.sample(KEYS, 3)}
        assert database.write(rows)
        model = {key: row for key, row in {**model, **rows}.items() if row is not None}
        (low, high), reverse, limit = sorted(rng.sample(KEYS, 2)), rng.random() < 0.5, rng.randint(1, 5)
        expected = sorted((item for item in model.items() if low <= item[0] < high), reverse=reverse)
        assert database.scan(low, high, reverse, limit) == (expected[:limit], len(expected) >= limit), "wrong rows"
        database._empty_ranges.check()


@pytest.mark.parametrize("limit", [4, 1024])
def test_scans_that_skip_deleted_key_ranges_return_the_same_rows_as_a_reference_model(
    database: StateDatabase, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_db, "MAX_EMPTY_RANGES", limit)
    check_against_a_model(database, seed=limit)


def test_planted_bug_not_invalidating_cached_empty_ranges_is_caught(
    database: StateDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EmptyRanges, "on_write", lambda self, rows: None)
    with pytest.raises(AssertionError, match="wrong rows"):
        check_against_a_model(database, seed=1)


def test_insert_at_the_front_of_a_queue_does_not_cause_a_tombstone_rescan(
    database: StateDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    database.write(dict.fromkeys(KEYS[10:], b"item"))
    database.write(dict.fromkeys(KEYS[10:-1]))
    database.scan(KEYS[10], b"\xff", False, 1)
    monkeypatch.setattr(state_db, "SLOW_STEP_SECONDS", float("inf"))
    seeks, seek = list[bytes](), state_db._seek
    monkeypatch.setattr(state_db, "_seek", lambda *args: (seeks.append(args[1]), seek(*args)))  # type: ignore[func-returns-value]
    for urgent in KEYS[5], KEYS[0]:
        database.write({urgent: b"urgent"})
        assert [key for key, _ in database.scan(urgent, b"\xff", False, 2)[0]] == [urgent, KEYS[-1]]
        database.write({urgent: None})
        assert database.scan(urgent, b"\xff", False, 1)[0] == [(KEYS[-1], b"item")]
    assert seeks == [KEYS[5], KEYS[-1], KEYS[-1], KEYS[0], KEYS[-1], KEYS[-1]]
