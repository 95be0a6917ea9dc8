"""Collect what a pickle of the state does not preserve, and find the attributes that hold it."""

import gc
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from rayraft.machine.pickling.state import saved_attributes, unrestored_attributes

_SCALAR_TYPES = frozenset({bool, bytes, float, int, str, type(None)})
_CODE_TYPES = (type, FunctionType, ModuleType)
_REBUILD_ADVICE = "save its contents in __getstate__ and rebuild it in __setstate__"


class Loss(NamedTuple):
    """A kind of value that behaves differently after it is pickled and loaded."""

    what: str
    remedy: str
    can_be_rebuilt: bool = True  # whether a loaded copy that has such a value again shows that nothing was lost
    may_be_code: bool = False  # whether a class that is pickled by value may hold it, which loses nothing


type Report = Callable[[Any, Loss], None]
type LossCounts = Counter[tuple[str, Loss]]  # by attribute, which is "" if it is unknown

SHARED_MEMORY = Loss(
    "an array that shares memory with a pandas object, an object array or an ndarray subclass", "Store a .copy()"
)
MEMORY_VIEW = Loss("a memoryview", "Store bytes or a bytearray")
AUTOGRAD_GRAPH = Loss("the autograd graph of a tensor", "Store its .detach()")
TENSOR_HOOKS = Loss("the hooks of a tensor", "Remove them before the method returns")
HELD_LOCK = Loss("a lock that is held between calls", "Release it in the method that acquires it")
# The constructor resets these attributes, so a loaded copy always has them.
COUNTER_ATTRIBUTES = Loss(
    "the nested attributes of a Counter or defaultdict", "Give its class a __reduce__ method", can_be_rebuilt=False
)


def constant_identity(name: str) -> Loss:
    remedy = "Make it a member of an Enum, give its class an __eq__ and compare it with == instead of `is`"
    return Loss(f"the identity of the constant {name}", remedy, may_be_code=True)


class Losses:
    """What one pickle does not preserve, and the values in it that are preserved but of no use to a command."""

    def __init__(self) -> None:
        self._found: dict[int, tuple[Any, Loss]] = {}  # by ID; the reference keeps the ID from being reused
        self._useless: dict[int, tuple[Any, str]] = {}
        self.classes: list[type] = []  # of all objects in the pickle but built-in data

    def add(self, obj: Any, loss: Loss) -> None:
        self._found[id(obj)] = obj, loss

    @property
    def found(self) -> Collection[tuple[Any, Loss]]:
        """Each object of which something is lost."""
        return self._found.values()

    def add_warning(self, obj: Any, text: str) -> None:
        """``text`` follows the name of the attribute that holds ``obj``."""
        self._useless[id(obj)] = obj, text

    def by_attribute(self, owner: Any) -> LossCounts:
        """Count the losses in each attribute of ``owner``, whose state was pickled."""
        counts: LossCounts = Counter()
        if not self._found:
            return counts
        names = _attributes_holding(self._found, owner)
        for key, (_, loss) in self._found.items():
            if key in names or not loss.may_be_code:
                counts[names.get(key, ""), loss] += 1
        return counts

    def warnings(self, owner: Any) -> list[str]:
        if not self._useless:
            return []
        names = _attributes_holding(self._useless, owner)
        messages: dict[str, str] = {}  # one per attribute, since a queue, for example, also holds an event
        for key, (_, text) in self._useless.items():
            place = _place(names.get(key, ""), type(owner))
            messages.setdefault(place, f"{place} {text}")
        return list(messages.values())


def not_rebuilt(before: LossCounts, after: LossCounts) -> LossCounts:
    """Return the losses of an object that its loaded copy has not rebuilt. ``after`` has those of the copy."""
    return before - Counter({key: count for key, count in after.items() if key[1].can_be_rebuilt})


def describe_losses(losses: LossCounts, cls: type) -> str:
    """Name each loss and its remedy."""
    return ". Also, ".join(
        f"{_place(name, cls)} would behave differently after a restart, because pickling does not preserve "
        f"{loss.what}. {loss.remedy}, or {_REBUILD_ADVICE}"
        for name, loss in sorted(losses)
    )


def describe_omissions(owner: Any) -> str:
    """Name the attributes that ``__getstate__`` omits and nothing recreates. Return "" if there are none."""
    cls = type(owner)
    if hasattr(cls, "__getattr__"):
        return ""
    if hasattr(cls, "__setstate__"):
        lacking = unrestored_attributes(owner)
    else:
        saved = saved_attributes(owner)
        lacking = [name for name in getattr(owner, "__dict__", ()) if name not in saved]
    omitted = [repr(name) for name in lacking if not hasattr(cls, name)]
    if not omitted:
        return ""
    return (
        f"{cls.__name__} would lack {', '.join(omitted)} on every replica, because replicas load a snapshot instead "
        "of running __init__. Recreate what __getstate__ omits in __setstate__, or give it a default in the class body"
    )


def _place(attribute: str, cls: type) -> str:
    return f"the attribute {attribute!r} of {cls.__name__}" if attribute else f"the state of {cls.__name__}"


def _attributes_holding(wanted: dict[int, Any], owner: Any) -> dict[int, str]:
    """Return the first attribute, in alphabetical order, from which each of the ``wanted`` IDs is reachable."""
    names: dict[int, str] = {}
    seen = {id(owner)}
    attributes = saved_attributes(owner)
    for name in sorted(attributes, key=str):
        for key in _reachable_ids(attributes[name], seen):
            if key in wanted:
                names[key] = str(name)
            if len(names) == len(wanted):
                return names
    return names


def _reachable_ids(value: Any, seen: set[int]) -> Iterator[int]:
    """Yield the IDs of the objects in ``value`` that are not ``seen`` yet, leaving out scalars and code."""
    level = [value]
    while level:
        new = {id(each): each for each in level if type(each) not in _SCALAR_TYPES and id(each) not in seen}
        seen.update(new)
        yield from new
        level = gc.get_referents(*(each for each in new.values() if not issubclass(type(each), _CODE_TYPES)))
