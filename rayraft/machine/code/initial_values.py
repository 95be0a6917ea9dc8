"""Find the initial values that an edit has changed, but that an upgrade leaves as they are stored.

Both versions of the class are constructed with the group's arguments. The old object, which stands for the stored one,
is then migrated, and an attribute that keeps its old value shows an edit without effect.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rayraft.machine.ambient.settings import only_checking
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.code.canonical import dry_run
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.compatibility import CompatibilityCheck
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.code.migration import dump_for_upgrade, has_same_migration, migrate, restoring_variables
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.state import object_state, saved_attributes
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.user_code import UserCall

MAX_VALUE_CHARS = 80


def ignored_initial_values(stored: Any, old: LoadedClass, new: LoadedClass, founding: bytes) -> dict[str, str]:
    """Return the `repr` of each edited initial value that ``stored`` would not get, by the name of its attribute.

    ``founding`` is the pickled initial class with its arguments. Raises whatever a constructor raises.
    """
    with _without_side_effects(old, new) as rows:
        made, before = _construct(new, founding), _construct(old, founding)
        shared = attributes_of(before).keys() & attributes_of(stored).keys()
        names = [name for name in saved_attributes(made) if name in shared and not _is_same(name, made, before)]
        names = [name for name in names if not _already_has(name, stored, made)]
        if not names:
            return {}
        again = _construct(new, founding)  # after the old one, so that a clock that ticks meanwhile shows here too
        migrated = _migrate(before, old, new, rows)
        values = attributes_of(made)
        return {
            name: repr(values[name])[:MAX_VALUE_CHARS]
            for name in names
            if _is_same(name, made, again) and _is_unaffected(name, before, migrated, made)
        }


@contextmanager
def _without_side_effects(old: LoadedClass, new: LoadedClass) -> Iterator[RowStore]:
    """Only one node runs the block, so it must leave the rows, timers, class attributes and globals as they are."""
    rows = RowStore()
    scratch = Services(rows)
    with (
        restoring_variables(old),
        restoring_variables(new),
        only_checking(),
        UserCall(),
        dry_run(),
        scratch.in_dry_run(),
        rows.writable(),
    ):
        yield rows


def _construct(loaded: LoadedClass, founding: bytes) -> Any:
    with loaded.using_stored_modules(), APPLY_CONTEXT.constructing():
        _, args, kwargs = loads(founding, loaded.names)
        return loaded.cls(*args, **kwargs)


def _migrate(obj: Any, old: LoadedClass, new: LoadedClass, rows: RowStore) -> Any:
    """Return a migrated copy of ``obj``, or ``obj`` itself if the migration needs real data."""
    state, is_migrated = dump_for_upgrade(obj, new.cls), has_same_migration(old.cls, new.cls)

    def complete(migrated: Any) -> None:
        CompatibilityCheck(old, new, []).check_state(object_state(migrated), state)

    try:
        return migrate(old.cls, state, new, rows.store_open_values, is_migrated=is_migrated, check=complete)[0]
    except Exception:
        return obj


def _digest(name: str, obj: Any) -> bytes:
    """Hash an attribute. A reference back to its object must not bring in the other attributes."""
    return digest_of(attributes_of(obj).get(name), lambda part: None if part is obj else state_content(part))


def _is_same(name: str, one: Any, other: Any) -> bool:
    return _digest(name, one) == _digest(name, other)


def _already_has(name: str, stored: Any, made: Any) -> bool:
    """Any other than a plain value may be too large to hash."""
    return type(attributes_of(stored)[name]) in PLAIN_TYPES and _is_same(name, stored, made)


def _is_unaffected(name: str, before: Any, migrated: Any, made: Any) -> bool:
    """An object that reads a new field from the default in its class has that value, although it hashes as before."""
    old, kept, new = (repr(attributes_of(each).get(name)) for each in (before, migrated, made))
    return _is_same(name, before, migrated) and not (kept == new != old)
