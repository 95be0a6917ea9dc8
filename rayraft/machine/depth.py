"""Go as deep on every node, whatever Python's limit says: in commands that recurse, and in objects that lie deep.

Python ends pickling and hashing of a linked list after some 300 objects. Unpickling has no such limit, so what was
saved can be restored on every node.
"""

from __future__ import annotations

import gc
import io
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, BinaryIO, TypeVar

import cloudpickle

from rayraft.machine.memo import CompactMemo

Result = TypeVar("Result")
ROOM = 1000  # calls that a command may go deep: Python's default, without those that the thread is in already
STACKS = (1 << 30, 1 << 28, 1 << 26)  # bytes for a thread's calls; only what it uses is taken from the memory
PER_CALL = 2048  # bytes of the stack, at most, that one call takes
# From then on calls between Python functions take no stack. But there pickle's own code in C follows no more than some
# 1,000 to 10,000 objects into each other, however large the stack is.
ON_THE_HEAP = sys.version_info >= (3, 12)
DEEPEST = 50_000_000  # calls that take no stack: the memory ends before
PROTOCOL = cloudpickle.DEFAULT_PROTOCOL
_PLAIN = {bool, bytes, dict, float, int, list, set, str, tuple, type(None)}
_NO_DATA = (type, FunctionType, BuiltinFunctionType, ModuleType)
_one_at_a_time = threading.Lock()
_here = threading.local()


def _renew_lock() -> None:
    global _one_at_a_time
    _one_at_a_time = threading.Lock()  # a thread that is not in this copy of the process may have had it


os.register_at_fork(after_in_child=_renew_lock)


def is_too_deep(error: BaseException) -> bool:
    """Return whether there was no room for the calls that this takes. cloudpickle raises an error of its own then."""
    return isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError)


def with_room(work: Callable[[], Result]) -> Result:
    """Return what ``work`` returns. If there is no room for its calls, call it again in a thread with a large stack.

    Meanwhile this thread waits, and all threads have the higher limit of recursion.
    """
    try:
        return work()
    except Exception as error:
        if not is_too_deep(error) or has_room():
            raise
    with _one_at_a_time:
        limit = sys.getrecursionlimit()
        try:
            for size in STACKS:
                sys.setrecursionlimit(DEEPEST if ON_THE_HEAP else size // PER_CALL)
                with ThreadPoolExecutor(1, "rayraft-deep", setattr, (_here, "has_room", True)) as thread:
                    before = threading.stack_size(size)
                    try:
                        done = thread.submit(work)
                    except RuntimeError:  # there is no memory for such a stack
                        continue
                    finally:
                        threading.stack_size(before)
                    return done.result()
        finally:
            sys.setrecursionlimit(limit)
    raise RecursionError("there is no memory for a thread that could follow objects which lie deep in each other")


def has_room() -> bool:
    """Return whether this is the thread with a large stack."""
    return getattr(_here, "has_room", False)


@contextmanager
def compact_memo() -> Iterator[None]:
    """Let `dump` in this thread trade time for memory. The result is an ordinary pickle."""
    _here.compact = True
    try:
        yield
    finally:
        _here.compact = False


def dump(value: Any, stream: BinaryIO) -> None:
    """Pickle ``value`` as cloudpickle does. Where there is no room (`is_too_deep`), begin again in `with_room`."""
    compact = getattr(_here, "compact", False)
    pickler: Any = (_DeepPickler if compact or (ON_THE_HEAP and has_room()) else cloudpickle.Pickler)(stream, PROTOCOL)
    if compact:
        pickler.memo = CompactMemo()
    pickler.dump(value)


def dumps(value: Any) -> bytes:
    return saved(lambda stream: dump(value, stream))


def saved(save: Callable[[BinaryIO], None]) -> bytes:
    """Return what ``save`` writes, with room for what lies deep."""

    def work() -> bytes:
        stream = io.BytesIO()
        save(stream)
        return stream.getvalue()

    return with_room(work)


class _DeepPickler(pickle._Pickler):
    """Pickles what `cloudpickle` does, by functions in Python that call each other. It takes ten times as long."""

    dispatch_table = cloudpickle.Pickler.dispatch_table

    def __init__(self, stream: BinaryIO, protocol: int) -> None:
        super().__init__(stream, protocol)
        self._reduce = cloudpickle.Pickler(io.BytesIO(), protocol).reducer_override

        def save_reduce(*reduced: Any, obj: Any = None) -> None:
            pickle._Pickler.save_reduce(self, *reduced, obj=obj)  # type: ignore[attr-defined]

        # A call of a method with *arguments would take stack, one of a function does not.
        self.save_reduce = save_reduce

    def reducer_override(self, obj: Any) -> Any:
        return NotImplemented if type(obj) in _PLAIN else self._reduce(obj)


def depth_of(value: Any) -> int:
    """Return in how many steps everything that belongs to ``value`` is reached from it."""
    seen, level, depth = {id(value)}, [value], 0
    while level:
        depth += any(type(each) is not dict for each in level)  # an object and its attributes are one step
        found = {id(each): each for each in gc.get_referents(*level) if not isinstance(each, _NO_DATA)}
        level = [each for each in found.values() if id(each) not in seen]
        seen.update(found)
    return depth


def make_room() -> None:
    """Let the caller go `ROOM` calls deeper than it is now, whatever limit was set.

    Python has one limit for the process, and counts from the bottom of each thread's stack. So one thread may raise
    RecursionError where another goes on, and the states of two nodes would differ. From Python 3.12 on, recursion
    through C alone has another limit, which nothing can set.
    """
    try:
        sys.setrecursionlimit(1)
    except RecursionError as error:  # only this tells the depth with the calls through C, which leave no frame
        limit = int(str(error).partition("recursion depth ")[2].partition(":")[0]) + ROOM
    if limit != sys.getrecursionlimit():  # setting it visits all threads, and a node has many
        sys.setrecursionlimit(limit)
