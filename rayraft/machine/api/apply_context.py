"""What the running command knows about its log entry."""

import hashlib
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from rayraft.machine.code.purpose import Purpose
from rayraft.machine.pickling.global_generators import GlobalGenerators
from rayraft.machine.wire.requests import AMBIENT_RULES, CLASS_RULES

if TYPE_CHECKING:
    from rayraft.machine.api.services import Services

_UUID_BYTES = 16


class _Constructor(threading.local):
    is_running = False


CONSTRUCTOR = _Constructor()


class ApplyContext:
    """The context of the command or query that is running. A node runs one at a time."""

    __slots__ = (
        "bootstrap_time",
        "draw_count",
        "entry_services",
        "hashes_linearly",
        "index",
        "is_in_guard",
        "is_replay",
        "leader_validated_calls",
        "on_outside",
        "rules",
        "seed",
        "services",
        "thread",
        "time",
        "wall_time",
    )

    def __init__(self) -> None:
        self.time: int | None = None  # log time in ms; None outside a node
        self.bootstrap_time = 0  # Unix time in s of the group's bootstrap, restore or recovery; 0 if unknown
        self.rules = 0  # those of the latest `CommandBatch`; ask `predates` about them
        self.hashes_linearly = False  # that of the command's `CommandBatch`
        self.services: Services | None = None  # set only while a command runs
        self.entry_services: Services | None = None  # set for the whole entry, if it may run a user's code
        self.is_in_guard = False  # a command's guard is running, without the services
        self.is_replay = False  # the entry of a user's class has run before, on this node or on its leader
        self.leader_validated_calls = False  # the leader was able to unpickle the command's arguments
        self.index = 0  # of the command's entry
        self.seed, self.wall_time = b"", 0  # those of the command's `CommandBatch`
        self.draw_count = 0  # how often the entry has drawn random bytes
        self.thread = 0  # the one that runs a user's commands
        self.on_outside: Callable[[str], None] = lambda access: None  # a command uses a file, a socket or a process

    @property
    def command_purpose(self) -> Purpose:
        """How the running command treats the script classes in its arguments."""
        return Purpose.LEGACY_COMMAND if self.entry_predates(CLASS_RULES) else Purpose.COMMAND

    def is_in_command(self) -> bool:
        """Return whether this thread is running a user's command or its guard.

        Only some nodes construct scratch objects in a command, so a constructor does not count.
        """
        is_applying = self.services is not None or self.is_in_guard
        return is_applying and self.thread == threading.get_ident() and not CONSTRUCTOR.is_running

    def predates(self, rules: int) -> bool:
        """Return whether a command is running that was logged before these rules."""
        return self.services is not None and self.rules < rules

    def entry_predates(self, rules: int) -> bool:
        """Like `predates`, for the parts of an entry that run outside its commands, such as guards and checks.

        Between entries, this answers for the last one.
        """
        return self.rules < rules

    def draw_bytes(self, size: int) -> bytes:
        """Return the running command's next random bytes. Replays depend on this formula."""
        self.draw_count += 1
        data = b"%d %d %b" % (self.index, self.draw_count, self._entry_seed())
        head = hashlib.blake2b(data, digest_size=_UUID_BYTES).digest()
        if size <= _UUID_BYTES:
            return head[:size]
        return head + hashlib.shake_256(data).digest(size - _UUID_BYTES)

    def _generator_seed(self, name: str, size: int) -> bytes:
        """Return the seed of a global generator. It is no draw, because only some nodes may have loaded its module."""
        data = b"%d %b %b" % (self.index, name.encode(), self._entry_seed())
        return hashlib.shake_256(data).digest(size)

    def _entry_seed(self) -> bytes:
        if self.seed:
            return self.seed
        services = self.services or self.entry_services  # an older leader logs no seed to upgrade a built-in class
        assert services is not None
        return f"{self.bootstrap_time} {self.time} {services.shard.number}".encode()

    @contextmanager
    def during_users_entry(self, services: Services) -> Iterator[None]:
        """Let the commands of the current entry use the object's own clock and global generators."""
        seed_of = None if self.entry_predates(AMBIENT_RULES) else self._generator_seed
        self.entry_services = services
        try:
            services.generators.begin_entry(seed_of)
            yield
        finally:
            services.generators.end_entry()
            self.entry_services = None

    @contextmanager
    def during_init(self) -> Iterator[None]:
        """Run ``__init__`` at log time 0, so that every node constructs the same object."""
        before, self.time = self.time, 0
        try:
            with self.constructing():
                yield
        finally:
            self.time = before

    @contextmanager
    def constructing(self) -> Iterator[None]:
        """Mark this thread as running ``__init__``, which must not use up the random numbers of a running entry."""
        was_constructing, CONSTRUCTOR.is_running = CONSTRUCTOR.is_running, True
        try:
            with ExitStack() as stack:
                if self.entry_services is not None and self.thread == threading.get_ident():
                    generators = GlobalGenerators()
                    stack.callback(generators.end_entry)
                    generators.begin_entry(self._generator_seed)
                yield
        finally:
            CONSTRUCTOR.is_running = was_constructing


APPLY_CONTEXT = ApplyContext()
