"""Hashes of enum members do not depend on how Python pickles them."""

import enum
import re
import signal

import pytest

from rayraft.machine.hashing.content import content_digest
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.hashing.enums import enum_by_name
from rayraft.machine.sharding.moves.strays import is_initial_row, row_digest
from tests.machine.enums import MEMBERS, VALUE, Color, hash_as_1_1_0, pickle_enums

# What rayraft 1.1.0 computes for `VALUE`.
ON_PYTHON_3_11_7, ON_PYTHON_3_11_2 = "edc12fe0a917763b4f3d86ccfa45e563", "2e2b155ce506007eab5368f4ce9dca2c"


@pytest.mark.parametrize("by_name", [None, False, True])
def test_members_hash_alike_however_they_are_pickled(by_name: bool | None, monkeypatch: pytest.MonkeyPatch) -> None:
    if by_name is not None:
        pickle_enums(monkeypatch, by_name=by_name)
    assert digest_of(VALUE).hex() == content_digest(VALUE).hex() == ON_PYTHON_3_11_7
    assert len({*map(digest_of, MEMBERS)}) == len(MEMBERS)


def test_members_that_some_pythons_pickle_as_globals_hash_by_value() -> None:
    assert digest_of(signal.SIGINT) == digest_of(lookalike(signal.SIGINT))
    assert digest_of(re.I | re.M) == digest_of(lookalike(re.I | re.M))


def lookalike(member: enum.Enum) -> object:
    """Return an object that has the name of a member's class, and reduces to its value."""
    cls = type(member)
    return type(cls.__name__, (), {"__module__": cls.__module__, "__reduce__": lambda _: (cls, (member.value,))})()


def test_enum_with_its_own_reducer_is_hashed_by_it() -> None:
    class Sentinel(enum.Enum):
        A, B = object(), object()

        def __reduce_ex__(self, protocol: object) -> tuple[object, ...]:
            return getattr, (type(self), self.name)

    assert digest_of(Sentinel.A) != digest_of(Sentinel.B)


def test_hashes_stored_on_python_3_11_2_are_reproduced() -> None:
    assert digest_of(VALUE, enum_by_name).hex() == ON_PYTHON_3_11_2


def test_initial_row_is_recognized_by_a_hash_with_enum_names(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        hash_as_1_1_0(patch, by_name=True)
        stored = {row_digest("lamps", {"hall": Color.RED}, "hall")}
    assert is_initial_row("lamps", {"hall": Color.RED}, "hall", stored)
    assert not is_initial_row("lamps", {"hall": Color.GREEN}, "hall", stored)
