"""Calls that run when a pickle is loaded."""

from operator import getitem
from typing import Any


class Deferred:
    """Unpickles as ``function(*args)``."""

    def __init__(self, function: Any, *args: Any) -> None:
        self._reduced: tuple[Any, ...] = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced

    def __call__(self, *args: Any) -> Any:
        """Exists because pickle requires the function of a reduce tuple to be callable."""
        raise NotImplementedError


def from_reduced(reduced: tuple[Any, ...]) -> Deferred:
    """Return a value that is pickled as this reduce tuple."""
    deferred = Deferred(None)
    deferred._reduced = reduced
    return deferred


def followed_by(reduced: Any, setter: Any, value: Any) -> tuple[Any, ...]:
    """Return a reduce tuple that builds an object from ``reduced``, and then calls ``setter(obj, value)``."""
    if len(reduced) > 2:  # a reduce tuple has only one state
        reduced = getitem, ((from_reduced(reduced),), 0)
    return *reduced, value, None, None, setter
