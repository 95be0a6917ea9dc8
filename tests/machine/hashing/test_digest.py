"""The hash that shows whether replicas agree is equal exactly for equal states, in every process."""

import hashlib
import os
import pickle
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.machine.hashing import digest as digest_module
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.sealed import Sealed
from tests.machine import gallery
from tests.machine.support import QUICK, large_values

ROOT = Path(__file__).parents[3]

atoms = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.binary(max_size=5)
states = st.recursive(
    atoms,
    lambda inner: st.lists(inner, max_size=4) | st.tuples(inner, inner) | st.dictionaries(atoms, inner, max_size=4),
    max_leaves=8,
)
Digest = Callable[[Any], bytes]


def check_different_states_have_different_digests(digest: Digest = digest_of) -> None:
    seen: dict[bytes, Any] = {}
    for state in gallery.different():
        hashed = digest(state)
        assert hashed not in seen, f"{gallery.describe(state)} hashes like {gallery.describe(seen[hashed])}"
        seen[hashed] = state


def check_equal_states_have_equal_digests(digest: Digest = digest_of) -> None:
    for one, other in gallery.twins():
        assert digest(one) == digest(other), one


@QUICK
@given(states, st.lists(st.builds(Sealed, st.binary() | atoms)))
def test_fast_path_for_opaque_values_does_not_change_the_digest(state: Any, sealed: list[Sealed]) -> None:
    whole = [state, sealed, dict(enumerate(sealed)), {*sealed}]
    fast = digest_of(whole)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(digest_module, "_bytes_wrapper_headers", {})
        assert digest_of(whole) == fast


def test_digest_input_format_matches_that_of_existing_logs() -> None:
    hashed = b"d2:s1:ab1:xi1f;orayraft.machine.sealed.Sealed:tuple1:b1:y" + b"NoneType:None;" * 3
    assert digest_of({"a": b"x", 31: Sealed(b"y")}) == hashlib.blake2b(hashed, digest_size=16).digest()


def test_digest_applies_its_value_replacement_callback_to_pickled_values_too() -> None:
    assert digest_of([Sealed(b"y")], lambda _: 1) == digest_of([1])


def test_different_states_have_different_digests() -> None:
    check_different_states_have_different_digests()


def test_equal_states_have_equal_digests_however_they_were_built() -> None:
    check_equal_states_have_equal_digests()


@QUICK
@given(states)
def test_digest_is_unchanged_by_a_pickle_round_trip(state: Any) -> None:
    assert digest_of(pickle.loads(pickle.dumps(state))) == digest_of(state)


@pytest.mark.parametrize("state", [gallery.family("ann", "bob", "cid"), gallery.ring(3), gallery.TextState("a", "b")])
def test_digest_of_cyclic_objects_is_unchanged_by_a_pickle_round_trip(state: Any) -> None:
    assert digest_of(pickle.loads(pickle.dumps(state))) == digest_of(state)


def lines_printed_by(source: str) -> list[str]:
    """Run ``source`` in a new process, whose sets have another order."""
    seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    program = subprocess.run(
        [sys.executable, "-c", source],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return program.stdout.splitlines()


def test_equal_states_have_the_same_digest_in_different_processes() -> None:
    states = [*map(gallery.describe, gallery.different()), "a replica"]
    elsewhere = lines_printed_by("from tests.machine import gallery; print(*gallery.all_digests(), sep='\\n')")
    found = zip(states, gallery.all_digests(), elsewhere, strict=True)
    assert [state for state, here, there in found if here != there] == []


def print_peak_allocations() -> None:
    """Print the bytes that hashing a large dict and a large array allocates, in place and from a copy."""
    values = large_values()
    for threshold in (digest_module._STREAMING_THRESHOLD, 1 << 60):
        digest_module._STREAMING_THRESHOLD = threshold
        for value in (values[0], values[3]):
            digest_of(value)  # fills the caches
            tracemalloc.start()
            digest_of(value)
            print(tracemalloc.get_traced_memory()[1])
            tracemalloc.stop()


@pytest.mark.long
def test_large_values_are_hashed_without_being_copied() -> None:
    pytest.importorskip("numpy")
    # In a new process, because tracemalloc also counts the allocations of threads that other tests have started.
    peaks = [*map(int, lines_printed_by(f"import {__name__} as tests; tests.print_peak_allocations()"))]
    assert max(peaks[:2]) < 100_000 < min(peaks[2:])


def test_streamed_and_buffered_hashing_of_large_values_give_the_same_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    values = large_values()
    in_place = list(map(digest_of, values))
    monkeypatch.setattr("rayraft.machine.hashing.digest._STREAMING_THRESHOLD", 1 << 60)
    assert list(map(digest_of, values)) == in_place
