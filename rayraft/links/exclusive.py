"""Let a caller wait for a socket that the link thread also watches, without waking that thread. Linux only.

If several epoll instances register a socket with ``EPOLLEXCLUSIVE``, Linux wakes only the first one that has a waiting
thread. A kernel that chose another one, or all of them, would cost time but lose no event.
"""

from __future__ import annotations

import os
import select
from collections.abc import Callable
from typing import Final

from rayraft.links.poller import READABLE

EXCLUSIVE: Final = select.EPOLLEXCLUSIVE if hasattr(select, "EPOLLEXCLUSIVE") and hasattr(os, "eventfd") else 0


class ExclusiveWait:
    """A wait for one socket, which other threads can end early.

    Its descriptors close with the last reference, so a thread that still uses it cannot touch a reused descriptor.
    """

    _wakeups = -1

    def __init__(self, descriptor: int) -> None:
        """Raise OSError if the process is out of descriptors."""
        epoll = select.epoll()
        self._wakeups = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        epoll.register(descriptor, READABLE | EXCLUSIVE)
        epoll.register(self._wakeups, READABLE | select.EPOLLET)  # edge-triggered, so it is never read
        self.poll = epoll.poll

    def wake(self) -> None:
        """End the current or the next ``poll``."""
        os.eventfd_write(self._wakeups, 1)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:  # globals may be gone at exit
        if self._wakeups >= 0:
            close(self._wakeups)
