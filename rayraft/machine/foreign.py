"""Objects that only their own system can open, such as the handle of a Ray actor.

Nodes keep them closed, so that neither a command nor a snapshot depends on whether that system still runs.
"""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Callable
from types import MethodType
from typing import Any, NamedTuple

import cloudpickle

from rayraft.errors import Unreadable

OLD_HANDLE = b"_deserialization_helper"  # in the pickle of an actor's handle as Ray makes it


class ForeignClass(NamedTuple):
    """How to treat the objects of one class."""

    what: str
    instead: str  # what to store in place of it, to find it again
    key: Callable[[Any], bytes]  # equal for equal objects
    lives: Callable[[Any], bool] = lambda found: True


_kinds: dict[str, ForeignClass] = {}


def keep_closed(cls: type, kind: ForeignClass) -> Callable[[Any], tuple[Any, ...]]:
    """Return how to pickle objects of this class for a group."""
    _kinds[cls.__name__] = kind
    return lambda found: (Foreign, (cls.__name__, kind.key(found), cloudpickle.dumps(found, 5)))


class Foreign:
    """Stands for such an object. It is equal to all that stand for the same one.

    Stored pickles name it: it stays importable from here.
    """

    __slots__ = ("data", "key", "kind")

    def __init__(self, kind: str, key: bytes, data: bytes) -> None:
        self.kind, self.key, self.data = kind, key, data

    def __reduce__(self) -> tuple[Any, ...]:
        return Foreign, (self.kind, self.key, self.data)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Foreign) and (self.kind, self.key) == (other.kind, other.key)

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"<{self._class().what}, kept closed>"

    def __getattr__(self, name: str) -> Any:
        """Let code that has got this in place of the object use it, where that is possible."""
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.open(), name)

    def _class(self) -> ForeignClass:
        return _kinds.get(self.kind) or ForeignClass(f"a {self.kind}", "what you need to find it again", bytes)

    def open(self) -> Any:
        """Return the object. Raise Unreadable if its system has ended."""
        kind, cause = self._class(), None
        try:
            found = pickle.loads(self.data)
            if kind.lives(found):
                return found
        except Exception as error:
            cause = error
        raise Unreadable(
            f"this is {kind.what} of a Ray cluster that has ended or is not the one here: store {kind.instead}"
        ) from cause


def open_if_possible(kind: str, key: bytes, data: bytes) -> Any:
    """Return the object for a caller, or what stands for it: that says why, as soon as it is used."""
    closed = Foreign(kind, key, data)
    try:
        return closed.open()
    except Unreadable:
        return closed


class _Again:
    """Pickles as the call that makes an object."""

    def __init__(self, make: Any, args: tuple[Any, ...]) -> None:
        self._made = make, args

    def __reduce__(self) -> Any:
        return self._made


def old_builtin(name: str) -> Any:
    """Stand for cloudpickle's function of that name. Handles that older versions have stored stay closed."""
    return _bound if name == "MethodType" else cloudpickle.cloudpickle._builtin_type(name)


def _bound(function: Any, owner: Any) -> Any:
    method = MethodType(function, owner)
    if getattr(function, "__name__", "").encode() != OLD_HANDLE:
        return method

    def close(state: Any, *rest: Any) -> Foreign:
        key = hashlib.blake2b(state if isinstance(state, bytes) else repr(state).encode(), digest_size=16).digest()
        return Foreign("ActorHandle", key, cloudpickle.dumps(_Again(method, (state, *rest)), 5))

    return close
