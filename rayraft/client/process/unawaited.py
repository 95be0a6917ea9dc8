"""Tells which unit of work sent each command that its caller does not wait for, so that each waits only for its own.

A unit of work is a Ray task, an actor method or a web request. Its asyncio tasks inherit it. A thread does not, so a
command from outside any running unit counts for all units that were running when it was sent.
"""

import sys
from contextvars import ContextVar
from itertools import count
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary, WeakSet

if TYPE_CHECKING:
    from rayraft.client.results import Packet

_ticks = count(1)  # orders the starts of units and the commands without one
_current: ContextVar[Work | None] = ContextVar("rayraft_work", default=None)
_unowned: WeakKeyDictionary[Packet, int] = WeakKeyDictionary()  # with the tick of each one's latest command
is_recording = "uwsgi" in sys.modules  # also set in Ray workers; other processes need not pay for it


class Work:
    """One unit of work. Unless `begin` is called, it counts as running since the start of the process."""

    __slots__ = ("_began_at", "_packets", "is_running")

    def __init__(self) -> None:
        self._began_at = 0
        self._packets: WeakSet[Packet] = WeakSet()
        self.is_running = False

    def begin(self) -> None:
        """Attribute the commands of this thread or asyncio task to this unit, until ``is_running`` is cleared."""
        self._began_at = next(_ticks)
        self.is_running = True
        _current.set(self)

    def has_sent(self, packet: Packet) -> bool:
        return packet in self._packets or _unowned.get(packet, 0) > self._began_at


def current_work() -> Work:
    return _current.get() or Work()


def record_unawaited(packet: Packet) -> None:
    """Record that the caller has added a command to ``packet`` and may never wait for it."""
    work = _current.get()
    if work is not None and work.is_running:
        work._packets.add(packet)
    else:
        _unowned[packet] = next(_ticks)
