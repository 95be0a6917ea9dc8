"""Plain puts are prepared before the clock runs."""

from collections import Counter
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.bench.load.definition import LatencyRecorder
from rayraft.bench.load.prepared_puts import PreparedPuts, PutGenerator
from rayraft.bench.load.verifier import ABSENT_KEY_VERSION, WriteVerifier, version_in_value
from rayraft.bench.load.ycsb import key_name
from rayraft.errors import CommandTimeout

KEYS = range(3, 60, 3)


def never() -> bool:
    return False


def keys_of(puts: PreparedPuts) -> list[int]:
    return [*puts.key_set.keys[: len(puts.key_names)]]


def ended(puts: PreparedPuts, answers: int, *failed: int, at: float = 0.0) -> LatencyRecorder:
    """Note that so many of the puts were answered, and which of these with an error."""
    recorder, puts.errors_by_index = LatencyRecorder(), {index: CommandTimeout("no answer") for index in failed}
    puts.record(recorder, [at] * answers, [at + 1.0] * answers)
    return recorder


def test_prepared_puts_match_the_values_that_the_verifier_expects() -> None:
    witness = WriteVerifier(64)
    for puts in islice(PutGenerator(witness, KEYS, 5, seed=1).puts(None, never), 20):
        assert puts.key_names == [key_name(key) for key in keys_of(puts)]
        assert puts.values == [witness.make_value(key, puts.version) for key in keys_of(puts)]
        assert {version_in_value(value) for value in puts.values} == {puts.version}
        ended(puts, 5)
        assert {witness.last_issued_version(key) for key in keys_of(puts)} == {puts.version}


@pytest.mark.long
@given(st.integers(1, 25), st.integers(0, 200))
def test_put_generator_yields_the_requested_total_evenly_across_keys(size: int, total: int) -> None:
    sets = list(PutGenerator(WriteVerifier(16), KEYS, size, seed=2).puts(total, never))
    assert sum(len(keys_of(puts)) for puts in sets) == total
    assert all(len(keys_of(puts)) == size for puts in sets[:-1])
    assert all(set(keys_of(puts)) <= set(KEYS) for puts in sets)
    if size <= len(KEYS):
        assert all(len(set(keys_of(puts))) == len(keys_of(puts)) for puts in sets)
        rounds = [Counter(key for puts in sets if puts.version == version for key in keys_of(puts))
                  for version in {puts.version for puts in sets}]  # fmt: skip
        assert all(set(found.values()) == {1} for found in rounds)


def test_put_versions_continue_from_the_highest_issued_version() -> None:
    witness = WriteVerifier(16)
    for _ in range(8):
        witness.next_value(KEYS[-1])
    sets = list(islice(PutGenerator(witness, KEYS, 9, seed=3).puts(None, never), 5))
    assert [puts.version for puts in sets] == [8, 8, 9, 9, 10]


def test_batch_larger_than_the_key_set_repeats_every_key_equally() -> None:
    (puts,) = PutGenerator(WriteVerifier(16), KEYS, 3 * len(KEYS), seed=4).puts(3 * len(KEYS), never)
    assert Counter(keys_of(puts)) == dict.fromkeys(KEYS, 3)


@pytest.mark.parametrize("seed", [5, 6])
def test_key_order_is_determined_by_the_seed(seed: int) -> None:
    one, two = (keys_of(next(PutGenerator(WriteVerifier(16), KEYS, 19, seed).puts(None, never))) for _ in range(2))
    assert one == two != sorted(one)
    assert one != keys_of(next(PutGenerator(WriteVerifier(16), KEYS, 19, seed + 2).puts(None, never)))


@pytest.mark.parametrize("turns", [0, 1, 3, 4, 10])
def test_prepared_puts_that_were_never_sent_are_not_recorded_as_issued(turns: int) -> None:
    witness = WriteVerifier(16)
    over = iter([False] * turns + [True]).__next__
    taken = []
    for puts in PutGenerator(witness, KEYS, 5, seed=7).puts(None, over):
        ended(puts, 5)
        taken += keys_of(puts)
    assert len(taken) == 5 * turns
    assert {key for key in KEYS if witness.last_issued_version(key) != ABSENT_KEY_VERSION} == set(taken)


def test_verifier_marks_only_the_successful_puts_of_a_batch_as_acknowledged() -> None:
    witness = WriteVerifier(16, every=2)
    rounds = PutGenerator(witness, KEYS, 6, seed=8).puts(None, never)
    first, second, third = islice(rounds, 3)
    assert len(ended(first, 6).completion_times) == 6
    assert [witness.last_acknowledged_version(key) for key in keys_of(first)] == [0] * 6
    recorder = ended(second, 4, 2)
    assert (len(recorder.completion_times), recorder.errors) == (3, {"CommandTimeout": 1})
    assert [witness.last_acknowledged_version(key) for key in keys_of(second)] == [
        0,
        0,
        ABSENT_KEY_VERSION,
        0,
        ABSENT_KEY_VERSION,
        ABSENT_KEY_VERSION,
    ]
    again = next(rounds)
    assert keys_of(again) == keys_of(first)
    ended(third, 6)  # asked for after it was sent, and answered late
    assert [witness.last_acknowledged_version(key) for key in keys_of(third)] == [0] * 6
    ended(again, 5, at=2.0)
    assert [witness.last_acknowledged_version(key) for key in keys_of(again)] == [1] * 5 + [0]
    writes = [(int(note.key[4:]), note.input) for note in witness.operations if note.returned is not None]
    expected = [(key, 0) for key in keys_of(first)]
    expected += [(key, 0) for place, key in enumerate(keys_of(second)[:4]) if place != 2]
    expected += [(key, 0) for key in keys_of(third)] + [(key, 1) for key in keys_of(again)[:5]]
    assert writes == [(key, version) for key, version in expected if key % 2 == 0]


def test_unanswered_or_failed_puts_are_not_recorded_as_acknowledged() -> None:
    witness = WriteVerifier(16)
    (puts,) = PutGenerator(witness, KEYS, 19, seed=9).puts(19, never)
    ended(puts, 0)
    ended(puts, 1, 0)
    assert {witness.last_acknowledged_version(key) for key in KEYS} == {ABSENT_KEY_VERSION}
    assert [(note.key, note.returned) for note in witness.operations] == [(key_name(keys_of(puts)[0]), None)]
