"""What the running command knows about its log entry."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rayraft.machine.code.purpose import Purpose
from rayraft.machine.wire.requests import CLASS_RULES

if TYPE_CHECKING:
    from rayraft.machine.api.services import Services


class _Constructor(threading.local):
    is_running = False


_CONSTRUCTOR = _Constructor()


class ApplyContext:
    """The context of the command or query that is running. A node runs one at a time."""

    __slots__ = (
        "bootstrap_time",
        "index",
        "is_in_guard",
        "leader_validated_calls",
        "rules",
        "seed",
        "services",
        "thread",
        "time",
        "uuid_count",
        "wall_time",
    )

    def __init__(self) -> None:
        self.time: int | None = None  # log time in ms; None outside a node
        self.bootstrap_time = 0  # Unix time in s of the group's bootstrap, restore or recovery; 0 if unknown
        self.rules = 0  # those of the command's `CommandBatch`
        self.services: Services | None = None  # set only while a command runs
        self.is_in_guard = False  # a command's guard is running, without the services
        self.leader_validated_calls = False  # the leader was able to unpickle the command's arguments
        self.index = 0  # of the command's entry
        self.seed, self.wall_time = b"", 0  # those of the command's `CommandBatch`
        self.uuid_count = 0  # the UUIDs that the entry has used so far
        self.thread = 0  # the one that runs a user's commands

    @property
    def command_purpose(self) -> Purpose:
        """How the running command treats the script classes in its arguments."""
        return Purpose.COMMAND if self.rules >= CLASS_RULES else Purpose.LEGACY_COMMAND

    def is_in_command(self) -> bool:
        """Return whether this thread is running a user's command or its guard.

        Only some nodes construct scratch objects in a command, so a constructor does not count.
        """
        is_applying = self.services is not None or self.is_in_guard
        return is_applying and self.thread == threading.get_ident() and not _CONSTRUCTOR.is_running

    def predates(self, rules: int) -> bool:
        """Return whether a command is running that was logged before these rules."""
        return self.services is not None and self.rules < rules

    @contextmanager
    def during_init(self) -> Iterator[None]:
        """Run ``__init__`` at log time 0, so that every node constructs the same object."""
        before, self.time = self.time, 0
        was_constructing, _CONSTRUCTOR.is_running = _CONSTRUCTOR.is_running, True
        try:
            yield
        finally:
            self.time, _CONSTRUCTOR.is_running = before, was_constructing


APPLY_CONTEXT = ApplyContext()
