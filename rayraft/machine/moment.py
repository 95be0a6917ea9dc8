"""What the methods of a user's class can use on a node: the log's time, later calls, a feed, and tokens."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from numbers import Real
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.calls import encode_call
from rayraft.machine.feed import encode_value
from rayraft.machine.services import Services
from rayraft.machine.timers import AtEnd, Timer


class Moment:
    """The command or query that this process runs now; a node runs one at a time."""

    __slots__ = ("founded", "opened", "services", "time")

    def __init__(self) -> None:
        self.time: int | None = None  # of the log, in ms; None outside of a node
        self.founded = 0  # the time of day in s at which the group was founded, restored or recovered; 0: not known
        self.services: Services | None = None  # only while a command runs
        self.opened = False  # the leader could open the command's arguments

    @contextmanager
    def of_founding(self) -> Iterator[None]:
        """The moment in which ``__init__`` runs: before the log, so that every node makes the same object."""
        before, self.time = self.time, 0
        try:
            yield
        finally:
            self.time = before


MOMENT = Moment()
_UNKNOWN: Any = object()


def now() -> float:
    """Return the time in seconds, in a command or query: the same on every node, also if a command is applied again.

    It begins with the time of day at which the group was founded, and goes on by the clocks of its nodes, also while
    they elect a leader. It stands still while all nodes are down, so by and by it falls behind the time of day. To note
    when something happened, pass `time.time()` as an argument instead. In a query it is the time of the last command,
    in ``__init__`` it is 0. Outside of a group, as in a test of the plain class, it is `time.time()`.
    """
    return time.time() if MOMENT.time is None else MOMENT.time / 1000


def after(seconds: float, method: Callable[..., Any], *args: Any, **kwargs: Any) -> int:
    """Have a method of the object called once, in so many seconds. Return a number for `cancel`.

    This is for commands. ``method`` is given as ``self.name`` and needs no mark. It is called on every node alike, also
    if the leader changes or all nodes are restarted meanwhile. It comes by the time of `now`, never too early. While
    all nodes are down that time stands still, and a restart of all sets it back by up to 10 s. What the method raises
    goes to the logs of the nodes. Outside of a group, as in a test of the plain class, nothing is called.

    Raises BadCall in a query, or if the call cannot be stored.
    """
    _check_method(method, "after(seconds, method, ...)")
    if not (isinstance(seconds, Real) and 0 <= float(seconds) < 1e9):
        raise BadCall(f"after(seconds, ...) takes a number of seconds from 0 on, not {seconds!r}")
    services = _services("after")
    if services is None:
        return 0
    due = (MOMENT.time or 0) + int(seconds * 1000)
    return services.timers.add(Timer(due, method.__name__, encode_call(method.__name__, args, kwargs)))


def after_end(process: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> int:
    """Have a method of the object called once, when a process has ended. Return a number for `cancel`.

    ``process`` is what `this_process` has returned there: the program passes it to the command. Whether it is killed or
    ends by itself, the call comes within milliseconds. If its machine is cut off, the call comes when the process is
    certain to have ended. Everything else is as with `after`.
    """
    _check_method(method, "after_end(process, method, ...)")
    if not isinstance(process, str):
        raise BadCall(f"after_end(process, ...) takes what rayraft.this_process() returns there, not {process!r}")
    services = _services("after_end")
    if services is None:
        return 0
    return services.timers.add(AtEnd(process, method.__name__, encode_call(method.__name__, args, kwargs)))


def cancel(number: int) -> bool:
    """Cancel a call that `after` or `after_end` has ordered; ``number`` is what that returned.

    Return whether the call was still to come.
    """
    services = _services("cancel")
    return services is not None and services.timers.pop(number) is not None


def ordered(number: int) -> float | str | None:
    """Return in how many seconds a call is due that `after` has ordered, or which process it waits for."""
    services = _services("ordered")
    later = None if services is None else services.timers.waiting.get(number)
    return max(0, later.due - (MOMENT.time or 0)) / 1000 if isinstance(later, Timer) else later and later.process


def emit(topic: str, *value: Any, old: Any = _UNKNOWN) -> None:
    """Tell those who watch ``topic`` that it has a new value. Without a value: that it is gone; ``old`` is what it was.

    This is for commands. `rayraft.watch` brings every such change in the order of the log. If the class has a query
    ``scan(prefix)`` that returns pairs of a topic and its value, a watch begins with what is there. Outside of a group,
    as in a test of the plain class, nobody is told.

    Raises BadCall in a query, if ``topic`` is no string, or if both ``value`` and ``old`` are given.
    """
    if not isinstance(topic, str) or len(value) > 1:
        raise BadCall(f"emit(topic, value) takes a string and at most one value, not {(topic, *value)!r}")
    if value and old is not _UNKNOWN:
        raise BadCall(f"emit takes old= only of a topic that is gone: emit({topic!r}, old=...), without a new value")
    services = _services("emit")
    if services is None:
        return
    if value:
        services.feed.add(str.__str__(topic), encode_value(value[0]))
    else:
        services.feed.add_end(str.__str__(topic), encode_value(old) if old is not _UNKNOWN else None)


def new_token() -> int:
    """Return a number above all that were returned before: for one who gets a lock, to show that nobody got it later.

    This is for commands. The numbers also grow when the group is restored from a backup or recovered from a part of its
    disks. Outside of a group, as in a test of the plain class, it is the time in nanoseconds.
    """
    services = _services("new_token")
    return time.time_ns() if services is None else services.token(MOMENT.founded)


def _check_method(method: Callable[..., Any], call: str) -> None:
    if not inspect.ismethod(method):
        raise BadCall(f"{call} takes a method of the object, as in self.expire, not {method!r}")


def _services(function: str) -> Services | None:
    """Return the services of this node, or None outside of a node. Raise BadCall unless a command runs."""
    if MOMENT.time is None:
        return None
    if MOMENT.services is None:
        raise BadCall(f"rayraft.{function} changes the object, so it is for commands, not for queries or __init__")
    return MOMENT.services
