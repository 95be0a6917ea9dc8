"""The threads that an actor's ``__init__`` starts, whose changes the stored state would replace."""

import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

from rayraft.durable_actors.constants import is_immutable, is_lock
from rayraft.durable_actors.declaration import RESTORED_HOOK
from rayraft.errors import BadConfiguration

GRACE_SECONDS = 0.05  # if `__init__` goes on for longer, it may be waiting for the thread
_SEARCH_DEPTH = 4
REMEDY = f"Start the thread in a method and in {RESTORED_HOOK} instead"


class EarlyThreads:
    """While this is entered, a new thread that was given the actor waits for `release` before it runs."""

    def __init__(self, actor: Any) -> None:
        self._actor = actor
        self._constructed = threading.Event()
        self._released = threading.Event()
        self._earlier_threads = threading.enumerate()
        self._earlier_profiler = threading.getprofile()
        self.started: list[threading.Thread] = []  # those that outlive `__init__`

    def __enter__(self) -> EarlyThreads:
        threading.setprofile(self._before_run)  # the only hook that Python calls in each new thread
        return self

    def __exit__(self, *error: object) -> None:
        threading.setprofile(self._earlier_profiler)
        self.release()

    def _before_run(self, *event: object) -> None:
        sys.setprofile(self._earlier_profiler)
        has_actor = any(each is self._actor for each in _given_to(threading.current_thread()))
        if has_actor and self._constructed.wait(GRACE_SECONDS):
            self._released.wait()

    def end_of_constructor(self) -> None:
        self._constructed.set()
        self.started = [thread for thread in threading.enumerate() if thread not in self._earlier_threads]

    def release(self) -> None:
        self._constructed.set()
        self._released.set()

    def check_arguments(self, saved: Mapping[str, Any]) -> None:
        """Refuse a thread that holds a saved object itself, and so would never see the restored one."""
        for thread in self.started:
            given = {id(each): each for each in _given_to(thread)}
            for name, value in saved.items():
                if id(value) in given and not is_immutable(value, self._actor) and not is_lock(value):
                    raise BadConfiguration(
                        f"{type(self._actor).__name__}.__init__ gives self.{name} to the thread {thread.name!r}. After "
                        "a restart, the thread would use an object that the stored state has replaced. "
                        f"{REMEDY}, let it read self.{name} from the actor, or list {name!r} in transient="
                    )


def _given_to(thread: threading.Thread) -> Iterator[Any]:
    """Yield the target of a thread, its arguments, the attributes of a subclass, and what those are bound to."""
    attributes = vars(thread).copy()
    values = [*attributes.values(), *attributes.get("_args", ()), *attributes.get("_kwargs", {}).values()]
    for _ in range(_SEARCH_DEPTH):
        yield from values
        values = [part for value in values for part in _bound_values(value)]


def _bound_values(value: Any) -> Iterator[Any]:
    if isinstance(value, (MethodType, BuiltinFunctionType)):
        yield value.__self__
    elif isinstance(value, partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif isinstance(value, FunctionType):
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
