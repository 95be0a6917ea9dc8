"""Reseed the global generators of `random`, NumPy and PyTorch, without importing those packages.

A query in a forked child cannot advance them for good, so it would draw the same numbers every time.
"""

import gc
import random
import secrets
import sys
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

from rayraft.machine.code.modules import SITE_DIRECTORIES
from rayraft.machine.pickling.arguments import PLAIN_TYPES

MAX_SEARCHED_OBJECTS = 5_000  # a search of this size takes a few milliseconds
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_PLAIN_TYPE_IDS = frozenset(map(id, PLAIN_TYPES))  # a metaclass can make a type unhashable
_CODE_TYPES = (type, ModuleType, FunctionType)


type Reseed = Callable[[Any], object]


def _reseed_bit_generator(bits: Any) -> None:
    bits.state = type(bits)().state


_RESEEDERS: dict[tuple[str, str], Reseed] = {
    ("random", "Random"): lambda rng: random.Random.seed(rng, secrets.randbits(128)),  # a subclass may lack `seed`
    ("numpy", "BitGenerator"): _reseed_bit_generator,
    ("numpy", "Generator"): lambda rng: _reseed_bit_generator(rng.bit_generator),
    ("numpy", "RandomState"): lambda rng: rng.set_state(type(rng._bit_generator)().state),
    ("torch", "Generator"): lambda rng: rng.seed(),
}


def _package_of(cls: type) -> str:
    return str(getattr(cls, "__module__", "")).partition(".")[0]


@lru_cache(maxsize=1024)
def _classify(cls: type) -> tuple[Reseed | None, Callable[[Any], int] | None, bool]:
    """Return a class's reseeder, its length function, and whether its instances lead out of the user's data."""
    reseeders = (_RESEEDERS.get((_package_of(base), base.__name__)) for base in cls.__mro__)
    length = next((base.__len__ for base in _CONTAINERS if issubclass(cls, base)), None)
    return next(filter(None, reseeders), None), length, cls is CodeType or _package_of(cls) in ("rayraft", "logging")


def is_random_generator(value: Any) -> bool:
    return any((_package_of(base), base.__name__) in _RESEEDERS for base in type(value).__mro__)


def _is_user_code(code: Any) -> bool:
    name = str(vars(code).get("__name__") if isinstance(code, ModuleType) else getattr(code, "__module__", ""))
    package, file = name.partition(".")[0], str(getattr(sys.modules.get(name), "__dict__", {}).get("__file__"))
    is_library = package == "rayraft" or package in sys.stdlib_module_names
    return not is_library and SITE_DIRECTORIES.isdisjoint(file.split("/"))


def _reseed_reachable(roots: Iterable[Any]) -> None:
    """Search the user's data and code, nearest first, and skip large containers."""
    limit = MAX_SEARCHED_OBJECTS
    waiting, seen = [*roots], set()
    for item in waiting:  # grows during iteration
        cls: Any = type(item)
        if id(item) in seen or cls.__class__.__hash__ is None:
            continue
        seen.add(id(item))
        reseed, length, is_opaque = _classify(cls)
        if reseed is not None:
            reseed(item)
        elif is_opaque or len(waiting) > limit or (length is not None and length(item) > limit // 4):
            continue
        elif not issubclass(cls, _CODE_TYPES) or _is_user_code(item):
            waiting += [part for part in gc.get_referents(item) if id(type(part)) not in _PLAIN_TYPE_IDS]


def reseed_global_generators(cls: type) -> None:
    """In a forked child, reseed NumPy's generator and those in the globals of ``cls``. `random` reseeds itself."""
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    roots = [*members, *(member.__globals__ for member in members if type(member) is FunctionType)]
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    _reseed_reachable(roots)
