"""Enums of every kind, and a way to pickle them as each Python does."""

import enum
from typing import Any

import pytest


class Color(enum.Enum):
    RED = "red"
    GREEN = (1, 2)


class Level(enum.IntEnum):
    LOW = 1


class Word(str, enum.Enum):
    YES = "yes"


class Option(enum.Flag):
    A, B, C = 1, 2, 4


class Mode(enum.IntFlag):
    R, W = 1, 2


MEMBERS = [*Color, Level.LOW, Word.YES, Option.A, Option(0), Option(7), Mode(3), Mode(9), Mode(8)]
VALUE = MEMBERS, dict.fromkeys(Color, Level.LOW), {Word.YES, Option(3)}


def pickle_enums(patch: pytest.MonkeyPatch, *, by_name: bool) -> None:
    """Replace the default reducer with one that uses names, as on Python 3.11.2, or values, as on 3.11.7."""

    def reduce(self: enum.Enum, protocol: int) -> Any:
        if by_name and self._name_ in type(self).__members__:
            return getattr, (type(self), self._name_)
        return type(self), (self._value_,)

    reduce.__module__, reduce.__name__ = "enum", "__reduce_ex__"
    for cls in (Color, Level, Word, Option, Mode):
        patch.setattr(cls, "__reduce_ex__", reduce)


def hash_as_1_1_0(patch: pytest.MonkeyPatch, *, by_name: bool) -> None:
    """Hash enum members as they are pickled."""
    pickle_enums(patch, by_name=by_name)
    patch.setattr("rayraft.machine.hashing.digest.is_default_pickled_enum", lambda value: False)
