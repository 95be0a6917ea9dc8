"""Find the data that ``__getstate__`` saves in another form, such as a dump of a database."""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, Final

from rayraft.machine.sharding.attributes.access import ATOMS
from rayraft.machine.sharding.attributes.aliases import digest_without_rows, row_holders
from rayraft.machine.sharding.attributes.copies import MISSING, other_attributes, shallow_copy, value_digest
from rayraft.machine.sharding.attributes.initial import InitialValues
from rayraft.machine.sharding.moves.partitions import containers_of
from rayraft.machine.state import object_state, saves_added_attributes

_LOCK_TYPES: Final = (type(threading.Lock()), type(threading.RLock()), threading.Condition)
_MAX_WRAPPER_DEPTH: Final = 3  # references from a wrapper to what it writes


def hidden_attributes(obj: Any, saved: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes that are not ``saved`` as they are, but whose data may be."""
    cls: type = type(obj)
    found = {} if saves_added_attributes(cls) else other_attributes(obj)
    return {name: each for name, each in found.items() if name not in saved and not isinstance(each, _LOCK_TYPES)}


def digest_of_changes(obj: Any, hidden: dict[str, Any], initial: InitialValues) -> bytes:
    """Hash the parts of the state that resetting ``hidden`` would change. Return b"" if there are none."""
    holders, state = row_holders([obj, *initial.objects], containers_of(obj)), object_state(obj)
    with shallow_copy(obj, {name: initial.values.get(name) for name in hidden}) as reset:
        try:
            baseline = object_state(reset)
        except Exception:
            baseline = MISSING
        changes = [*_differences(state, baseline, holders)]
    return value_digest(changes) if changes else b""


def _differences(state: Any, baseline: Any, holders: dict[int, str]) -> Iterator[bytes]:
    with suppress(Exception):  # much faster than hashing copied rows, but arrays have no truth value
        if state is baseline or (state == baseline) is True:
            return
    if type(state) is type(baseline) is dict and state.keys() == baseline.keys():
        for key, part in state.items():
            yield from _differences(part, baseline[key], holders)
    elif type(state) is type(baseline) is tuple and len(state) == len(baseline):
        for part, other in zip(state, baseline, strict=True):
            yield from _differences(part, other, holders)
    elif (digest := digest_without_rows(state, holders)) != digest_without_rows(baseline, holders):
        yield digest


def wraps(wrapper: Any, value: Any, holders: dict[int, str]) -> bool:
    """Return whether ``wrapper`` can write to ``value``, as a CSV writer does to its buffer."""
    level, ends = [wrapper], (*ATOMS, type, FunctionType, ModuleType)
    for _ in range(_MAX_WRAPPER_DEPTH):
        level = [each for each in gc.get_referents(*level) if not isinstance(each, ends) and id(each) not in holders]
        if any(each is value for each in level):
            return True
    return False
