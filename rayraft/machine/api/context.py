"""Log time, timers, the change feed and fencing tokens for a user's methods."""

import inspect
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from numbers import Real
from types import MethodType
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT as APPLY_CONTEXT
from rayraft.machine.api.change_feed import encode_value
from rayraft.machine.api.decorators import is_waiting_method
from rayraft.machine.api.services import DRY_RUN_SERVICES, Services
from rayraft.machine.api.timers import AtEnd, Timer
from rayraft.machine.calls import encode_call
from rayraft.machine.disk.rows import CURRENT
from rayraft.machine.wire.requests import OWNED_KEY_RULES, TIMER_RULES
from rayraft.util.parameters import Duration, to_seconds


class QueryTime(threading.local):
    """The time of the queries that this thread is running. Snapshots and digests in other threads must not see it."""

    clock: Callable[[], int] | None = None
    reading = 0  # the first reading of the clock, which holds for the whole packet
    was_read = False  # set by `now` and `wall_time`, so that the leader knows which guards can turn true by themselves


QUERY_TIME = QueryTime()
_wall_clock: ContextVar[Callable[[], float]] = ContextVar("rayraft_wall_clock")
_ARGUMENT_NOT_GIVEN: Any = object()


def now() -> float:
    """Return the log time in seconds. In a command it is the same on every node and on every replay.

    Log time starts at the Unix time when the group was bootstrapped and advances with the nodes' clocks, including
    during elections. It pauses while all nodes are down, so it gradually falls behind the wall clock. To record when
    something happened, use `wall_time` instead. A query sees the current log time, and
    ``__init__`` sees 0. Outside a group, such as in a test of the plain class, this returns `time.time()`.
    """
    if QUERY_TIME.clock is not None:
        QUERY_TIME.was_read = True
        QUERY_TIME.reading = QUERY_TIME.reading or QUERY_TIME.clock()
        return QUERY_TIME.reading / 1000
    return time.time() if APPLY_CONTEXT.time is None else APPLY_CONTEXT.time / 1000


def wall_time() -> float:
    """Return the Unix time in seconds, like `time.time`, except that it stands still during a command.

    A command, its guard and a timer see the leader's clock, in whole milliseconds, from when the log entry was created.
    Like any wall clock it can jump back, so measure durations with `now`. In a query, in ``__init__`` and outside a
    group, this reads the local clock. Objects in a `Sandbox` see the sandbox's clock.
    """
    if APPLY_CONTEXT.is_in_command():
        return (APPLY_CONTEXT.wall_time or APPLY_CONTEXT.time or 0) / 1000
    QUERY_TIME.was_read = True
    return _wall_clock.get(time.time)()


@contextmanager
def using_wall_clock(clock: Callable[[], float]) -> Iterator[None]:
    """Replace the local clock of `wall_time` in this thread."""
    token = _wall_clock.set(clock)
    try:
        yield
    finally:
        _wall_clock.reset(token)


def uuid4() -> uuid.UUID:
    """Return a random UUID, like `uuid.uuid4`. In a command, both are the same on every node and on every replay."""
    if APPLY_CONTEXT.services is None or not APPLY_CONTEXT.is_in_command():
        return uuid.uuid4()
    return uuid.UUID(bytes=APPLY_CONTEXT.draw_bytes(16), version=4)  # also in entries before `AMBIENT_RULES`


def after(seconds: Duration, method: Callable[..., Any], *args: Any, **kwargs: Any) -> int:
    """Schedule one call of a method after a delay, in seconds or as a `timedelta`. Return a timer ID for `cancel`.

    Call this from a command. Pass ``method`` as ``self.name``; it needs no decorator. The call runs on every node and
    survives leader changes and a restart of all nodes. The delay is measured in log time (see `now`), and the timer
    never fires early. Log time pauses while all nodes are down, and restarting all of them sets it back by up to 10 s.
    Exceptions from the method are logged on the nodes. Outside a group, such as in a test of the plain class, the
    method is never called.

    Raises BadCall in a query, if ``method`` belongs to another object, or if the call cannot be serialized.
    """
    name = _method_name(method, "after(seconds, method, ...)")
    if not APPLY_CONTEXT.predates(TIMER_RULES):
        seconds = to_seconds(seconds)
    if not (isinstance(seconds, Real) and 0 <= float(seconds) < 1e9):
        raise BadCall(f"after(seconds, ...) takes a non-negative number of seconds, not {seconds!r}")
    services = _services_for_command("after")
    if services is None:
        return 0
    due = (APPLY_CONTEXT.time or 0) + int(seconds * 1000)
    return services.timers.add(Timer(due, name, encode_call(name, args, kwargs)))


def on_process_exit(process: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> int:
    """Schedule one call of a method for when a process exits. Return a timer ID for `cancel`.

    ``process`` is the value of `this_process` in that process, which the client passes to the command. Whether the
    process is killed or exits normally, the call follows within milliseconds. If its machine becomes unreachable, the
    call waits until the process is declared dead, after 90 s. In all other respects this behaves like `after`.
    """
    name = _method_name(method, "on_process_exit(process, method, ...)")
    if not isinstance(process, str):
        raise BadCall(f"on_process_exit(process, ...) takes the value of rayraft.this_process(), not {process!r}")
    services = _services_for_command("on_process_exit")
    if services is None:
        return 0
    lacks_owner = process == str(True)  # how `KeyValue.put` passes on ``owned=True``
    if lacks_owner and not APPLY_CONTEXT.entry_predates(OWNED_KEY_RULES):
        raise BadCall(
            "put(owned=True) was called by another command, which cannot tell who its caller is, so the key has no "
            "owner. Pass rayraft.this_process() to that command, and give that value as owned"
        )
    return services.timers.add(AtEnd(process, name, encode_call(name, args, kwargs)))


def cancel(number: int) -> bool:
    """Cancel a call scheduled by `after` or `on_process_exit`, given the timer ID that it returned.

    Return whether the call was still pending.
    """
    services = _services_for_command("cancel")
    return services is not None and services.timers.pop(number) is not None


def ordered(number: int) -> float | str | None:
    """Return the seconds until a scheduled call is due, or the process whose exit triggers it."""
    services = _services_for_command("ordered")
    later = None if services is None else services.timers.pending_calls.get(number)
    return max(0, later.due - (APPLY_CONTEXT.time or 0)) / 1000 if isinstance(later, Timer) else later and later.process


def keep_timers_on_disk() -> None:
    """Move the object's scheduled calls to disk for good. The source of `DiskKeyValue` imports this.

    A version that keeps them in memory lacks this name, so it refuses that source instead of diverging.
    """
    if (services := APPLY_CONTEXT.services) is not None and services.rows is CURRENT.rows:  # not in a dry run
        services.timers.move_to_disk()


def emit(topic: str, *value: Any, old: Any = _ARGUMENT_NOT_GIVEN) -> None:
    """Publish a new value of ``topic`` to watchers. Omit the value to publish a deletion.

    Call this from a command. For a deletion, ``old`` is the previous value. `rayraft.watch` delivers every change in
    log order. If the class has a ``scan(prefix)`` query that returns (topic, value) pairs, a watch starts with the
    current values. Outside a group, such as in a test of the plain class, this does nothing.

    Raises BadCall in a query, if ``topic`` is not a string, or if both ``value`` and ``old`` are given.
    """
    if not isinstance(topic, str) or len(value) > 1:
        raise BadCall(f"emit(topic, value) takes a string and at most one value, not {(topic, *value)!r}")
    if value and old is not _ARGUMENT_NOT_GIVEN:
        raise BadCall(f"emit takes old= only for a deletion: call emit({topic!r}, old=...) without a new value")
    services = _services_for_command("emit")
    if services is None:
        return
    if value:
        services.feed.add(str.__str__(topic), encode_value(value[0]))
    else:
        services.feed.add_deletion(str.__str__(topic), encode_value(old) if old is not _ARGUMENT_NOT_GIVEN else None)


def new_token() -> int:
    """Return a fencing token: a number greater than every token returned before.

    Call this from a command, typically when granting a lock. Tokens keep increasing after the group is restored from a
    backup or recovered from a subset of its disks. Outside a group, such as in a test of the plain class, this returns
    the time in nanoseconds.
    """
    services = _services_for_command("new_token")
    return time.time_ns() if services is None else services.next_token(APPLY_CONTEXT.bootstrap_time)


def _method_name(method: Callable[..., Any], call: str) -> str:
    if not inspect.ismethod(method):
        raise BadCall(f"{call} takes a bound method of the object, such as self.expire, not {method!r}")
    if is_waiting_method(type(method.__self__), method.__name__):
        raise BadCall(
            f"{call} cannot schedule {method.__name__}, because a timer cannot wait for a guard (when=). Schedule a "
            "method without one that checks the condition"
        )
    services = DRY_RUN_SERVICES.get() or APPLY_CONTEXT.services
    if APPLY_CONTEXT.entry_predates(TIMER_RULES) or services is None:
        return method.__name__
    return _scheduled_method_name(method, method.__self__ if services.owner is None else services.owner, call)


def _services_for_command(function: str) -> Services | None:
    """Return this node's services, or None outside a node. Raise BadCall unless a command is running."""
    if (scratch := DRY_RUN_SERVICES.get()) is not None:
        return scratch
    if APPLY_CONTEXT.time is None:
        return None
    if APPLY_CONTEXT.services is None:
        raise BadCall(
            f"rayraft.{function} changes replicated state, so call it from a command, not from a query or __init__"
        )
    return APPLY_CONTEXT.services


def _scheduled_method_name(method: MethodType, owner: Any, call: str) -> str:
    """Return the name of ``method`` on ``owner``, which is what a timer stores.

    Raise BadCall if it has none. Sessions store the message, so never change it.
    """
    target = method.__self__
    if target is owner or target is type(owner) or _is_restored_reference(target, owner):
        if getattr(target, method.__name__, None) == method:
            return method.__name__
        for name in dir(type(owner)):  # a private or decorated method has another name in its class
            if inspect.getattr_static(owner, name, None) is method.__func__:
                return name
    raise BadCall(
        f"{call} takes a method of the replicated {type(owner).__name__} itself, such as self.expire, not "
        f"{type(target).__name__}.{method.__name__} of another object or of super(). Add a method that takes a key, "
        "looks up the object and calls it, and schedule that method"
    )


def _is_restored_reference(target: Any, owner: Any) -> bool:
    """Return whether ``target`` stands for ``owner``, so that restored and running replicas agree.

    A snapshot may turn a reference back to the object, such as ``part.parent``, into an empty or shallow copy of it.
    """
    if type(target) is not type(owner):
        return False
    attributes, copied = getattr(owner, "__dict__", {}), getattr(target, "__dict__", {})
    return not copied or any(
        value is attributes.get(name) and (isinstance(value, dict | list | set) or hasattr(value, "__dict__"))
        for name, value in copied.items()
    )
