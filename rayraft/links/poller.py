"""Wait on many sockets at once, using epoll on Linux, select on Windows and poll elsewhere."""

import contextlib
import select
import socket
from typing import Final

READABLE: Final = getattr(select, "POLLIN", 1)  # epoll uses the same bits
WRITABLE: Final = getattr(select, "POLLOUT", 4)


class SelectPoll:
    """The subset of `select.poll` that links use, for Windows. It accepts only sockets."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, descriptor: int, events: int) -> None:
        self._masks[descriptor] = events

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        """Return the ready descriptors and their events. A closed one is readable, so its reader gets the error."""
        try:
            return _select(self._masks, None if timeout_ms is None else timeout_ms / 1000)
        except OSError:  # another thread has closed a socket, and the error does not say which
            ready = []
            for descriptor, events in self._masks.items():
                try:
                    ready += _select({descriptor: events}, 0)
                except OSError:
                    ready.append((descriptor, READABLE))
            return ready


def _select(masks: dict[int, int], timeout_s: float | None) -> list[tuple[int, int]]:
    readers, writers = ([each for each in masks if masks[each] & event] for event in (READABLE, WRITABLE))
    readable, writable, _ = select.select(readers, writers, [], timeout_s)
    return [(each, READABLE * (each in readable) | WRITABLE * (each in writable)) for each in {*readable, *writable}]


def new_poll() -> select.poll | SelectPoll:
    """Return a poll object for one thread. Unlike `new_poller`, it uses no descriptor."""
    return select.poll() if hasattr(select, "poll") else SelectPoll()


class PortablePoller:
    """The subset of `select.epoll` that links use. One thread polls; changes from others apply immediately."""

    def __init__(self) -> None:
        # Each mask is in a list, so that `modify` needs no lock and cannot bring back an unregistered descriptor.
        self._masks: dict[int, list[int]] = {}
        self._polling = False
        self._wake, self._wakeups = socket.socketpair()
        self._wake.setblocking(False)
        with contextlib.suppress(OSError):  # on Windows the pair uses TCP, where Nagle's algorithm would delay wakeups
            self._wake.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def register(self, descriptor: int, events: int) -> None:
        self._masks[descriptor] = [events]
        self._interrupt()

    def modify(self, descriptor: int, events: int) -> None:
        if (mask := self._masks.get(descriptor)) is None:
            raise FileNotFoundError(f"descriptor {descriptor} is not registered")
        mask[0] = events
        self._interrupt()

    def unregister(self, descriptor: int) -> None:
        del self._masks[descriptor]
        self._interrupt()

    def _interrupt(self) -> None:
        if self._polling:
            with contextlib.suppress(OSError):  # full of wakeups, or closed
                self._wake.send(b"!")

    def poll(self, timeout_s: float | None = None) -> list[tuple[int, int]]:
        """Return the ready descriptors and their events. A concurrent change may cause an early, empty return."""
        self._polling = True  # set before copying, so a change is either in the copy or interrupts the wait
        masks, poll = self._masks.copy(), new_poll()
        poll.register(self._wakeups.fileno(), READABLE)
        for descriptor, (events,) in masks.items():
            if events:
                poll.register(descriptor, events)
        ready = dict(poll.poll(None if timeout_s is None else timeout_s * 1000))
        self._polling = False
        if ready.pop(self._wakeups.fileno(), 0):
            self._wakeups.recv(4096)
        return [(each, events) for each, events in ready.items() if self._masks.get(each) is masks.get(each, ())]

    def close(self) -> None:
        self._wake.close()
        self._wakeups.close()


def new_poller() -> select.epoll | PortablePoller:
    return select.epoll() if hasattr(select, "epoll") else PortablePoller()
