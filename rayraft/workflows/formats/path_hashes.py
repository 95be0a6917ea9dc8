"""Reproduce the hashes of paths that workflow histories got from Python 3.12 and earlier, which pickle their parts."""

from functools import cache
from pathlib import PurePath
from typing import Any


def path_by_parts(value: Any) -> Any:
    """A stand-in for `digest_of`."""
    kind: type = type(value)
    return _stand_in_class(kind)(value.parts) if issubclass(kind, PurePath) else value


class _Parts:
    def __init__(self, parts: tuple[str, ...]) -> None:
        self._parts = parts

    def __reduce__(self) -> Any:
        """Return the arguments that are hashed. The callable is not, so it is left out."""
        return None, self._parts


@cache
def _stand_in_class(cls: type) -> type:
    """An object's hash starts with the name of its class."""
    return type(cls.__name__, (_Parts,), {"__module__": cls.__module__, "__qualname__": cls.__qualname__})
