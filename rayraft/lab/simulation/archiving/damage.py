"""Faults in which the simulated store loses objects that it has acknowledged, and the account of what it lost."""

import enum
from collections.abc import Callable, Iterable
from math import inf

from rayraft.archive.records import LOG_DIRECTORY, RecordHeader, record_name, record_number, snapshot_index
from rayraft.lab.simulation.archiving.store import SimulatedStore

Objects = dict[str, bytes]


class Damage(enum.Enum):
    ROLLBACK = "store: rolled back"
    LOST_OBJECT = "store: object lost"
    LATE_MOUNT = "store: mounted late"


def needed_objects(headers: Iterable[RecordHeader]) -> set[str]:
    """Return the names of the objects that the restores of these records read."""
    needed, numbers = set[str](), set[int]()
    for header in headers:
        numbers.add(header.number)
        if header.first_segment:
            numbers.update(range(header.first_segment, header.last_segment + 1))
        if header.base is not None:
            needed.update((header.base.class_name, *header.base.part_names))
    return needed | set(map(record_name, numbers))


def newest_number(objects: Objects) -> int:
    """Return the number of the newest record, or -1."""
    number = record_number(min((name for name in objects if name.startswith(LOG_DIRECTORY)), default=""))
    return -1 if number is None else number


class DamagedStore:
    """Damages a store, and tells which consequences the writer cannot have noticed yet.

    ``check_window`` is the longest true time for which a writer trusts a check of its chain. ``retained`` returns the
    objects that retention must keep, and ``on_damage`` is called after each change.
    """

    def __init__(
        self,
        store: SimulatedStore,
        check_window: float,
        retained: Callable[[], set[str]],
        on_damage: Callable[[], None],
    ) -> None:
        self._store, self._check_window, self._retained, self._on_damage = store, check_window, retained, on_damage
        self.lost: set[str] = set()
        self.found_only_by_audit: set[str] = set()  # lost objects that are not at the end of the chain
        self.expired: set[str] = set()  # a rollback has brought them back, but a cleanup in flight may delete them
        self.rolled_back_from = -1  # the highest record number that a rollback has removed
        self.is_mounted = True
        self._unnoticed_until = -inf

    @property
    def may_be_unnoticed(self) -> bool:
        return self._store.scheduler.now <= self._unnoticed_until

    @property
    def was_rolled_back(self) -> bool:
        return self.rolled_back_from >= 0

    def open_window(self) -> None:
        self._unnoticed_until = self._store.scheduler.now + self._check_window

    def threatens(self, head: RecordHeader) -> bool:
        """Return whether a write that is still in flight can break an archive whose latest state is intact."""
        base = head.base.index if head.base else 0
        has_lost_parts = any((snapshot_index(name) or 0) > base for name in self.lost)
        has_expired_objects = bool(self.expired & needed_objects([head]))
        return not self.is_mounted or head.number <= self.rolled_back_from + 1 or has_lost_parts or has_expired_objects

    def checkpoint(self) -> Objects:
        return dict(self._store.bucket.objects)

    def lose(self, name: str) -> None:
        self._store.trace.log_fault(Damage.LOST_OBJECT.value, "{}", _describe(name))
        del self._store.bucket.objects[name]
        self.count_as_lost([name])
        self._on_damage()

    def count_as_lost(self, names: Iterable[str]) -> None:
        for name in names:
            self.lost.add(name)
            self.found_only_by_audit.add(name)

    def roll_back(self, checkpoint: Objects) -> None:
        self._store.trace.log_fault(Damage.ROLLBACK.value, "to record {}", newest_number(checkpoint))
        self._replace_objects(checkpoint)

    def unmount(self, seconds: float) -> None:
        """Show an empty directory, whose content the real one hides again after ``seconds``."""
        real = self.checkpoint()

        def mount() -> None:
            self._store.trace.log_fault(Damage.LATE_MOUNT.value, "with record {}", newest_number(real))
            self.is_mounted = True
            self._replace_objects(real)

        self._store.trace.log("the store shows an empty directory")
        self.is_mounted = False
        self._replace_objects({})
        self._store.scheduler.after(seconds, mount)

    def _replace_objects(self, objects: Objects) -> None:
        before = self._store.bucket.objects
        lost = {name for name, data in before.items() if objects.get(name) != data}
        self.lost |= lost
        self.found_only_by_audit |= {name for name in lost if snapshot_index(name) is not None}
        self.expired |= objects.keys() - self._retained()
        self.rolled_back_from = max(self.rolled_back_from, newest_number(before))
        self._store.bucket.objects = objects
        self.open_window()
        self._on_damage()


def _describe(name: str) -> str:
    return name if (number := record_number(name)) is None else f"record {number}"
