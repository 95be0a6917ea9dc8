"""Find, reseed and restore the random generators of `random`, NumPy and PyTorch, without importing those packages.

Neither a query nor a forked child can advance a generator for good, so both would draw the same numbers every time.
"""

import gc
import pickle
import random
import secrets
import sys
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from rayraft.machine.code.modules import SITE_DIRECTORIES
from rayraft.machine.pickling.arguments import PLAIN_TYPES

MAX_SEARCHED_OBJECTS = 5_000  # a search of this size takes a few milliseconds
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_PLAIN_TYPE_IDS = frozenset(map(id, PLAIN_TYPES))  # a metaclass can make a type unhashable
_CODE_TYPES = (type, ModuleType, FunctionType)


class RandomGenerator(NamedTuple):
    """One interface to any generator. The results of ``save`` can be compared with ``==``."""

    save: Callable[[], Any]
    restore: Callable[[Any], object]
    reseed: Callable[[], object]


def _adapt_random(rng: random.Random) -> RandomGenerator:
    base = random.Random  # a subclass such as SystemRandom may not implement these methods
    return RandomGenerator(
        partial(base.getstate, rng), partial(base.setstate, rng), lambda: base.seed(rng, secrets.randbits(128))
    )


def _adapt_bit_generator(bits: Any) -> RandomGenerator:
    return RandomGenerator(
        lambda: pickle.dumps(bits.state),
        lambda saved: setattr(bits, "state", pickle.loads(saved)),
        lambda: setattr(bits, "state", type(bits)().state),
    )


def _adapt_random_state(rng: Any) -> RandomGenerator:
    return RandomGenerator(
        lambda: pickle.dumps(rng.get_state(legacy=False)),
        lambda saved: rng.set_state(pickle.loads(saved)),
        lambda: rng.set_state(type(rng._bit_generator)().state),
    )


def _adapt_torch(rng: Any) -> RandomGenerator:
    return RandomGenerator(
        lambda: rng.get_state().tolist(), lambda saved: rng.set_state(rng.get_state().new_tensor(saved)), rng.seed
    )


_ADAPTERS: dict[tuple[str, str], Callable[[Any], RandomGenerator]] = {
    ("random", "Random"): _adapt_random,
    ("numpy", "BitGenerator"): _adapt_bit_generator,
    ("numpy", "Generator"): lambda rng: _adapt_bit_generator(rng.bit_generator),
    ("numpy", "RandomState"): _adapt_random_state,
    ("torch", "Generator"): _adapt_torch,
}


def _package_of(cls: type) -> str:
    return str(getattr(cls, "__module__", "")).partition(".")[0]


@lru_cache(maxsize=1024)
def _classify(cls: type) -> tuple[Callable[[Any], RandomGenerator] | None, Callable[[Any], int] | None, bool]:
    """Return a class's adapter, its built-in length function, and whether its instances lead out of the user's data."""
    adapters = (_ADAPTERS.get((_package_of(base), base.__name__)) for base in cls.__mro__)
    length = next((base.__len__ for base in _CONTAINERS if issubclass(cls, base)), None)
    return next(filter(None, adapters), None), length, cls is CodeType or _package_of(cls) in ("rayraft", "logging")


def is_random_generator(value: Any) -> bool:
    return any((_package_of(base), base.__name__) in _ADAPTERS for base in type(value).__mro__)


def _is_user_code(code: Any) -> bool:
    name = str(vars(code).get("__name__") if isinstance(code, ModuleType) else getattr(code, "__module__", ""))
    package, file = name.partition(".")[0], str(getattr(sys.modules.get(name), "__dict__", {}).get("__file__"))
    is_library = package == "rayraft" or package in sys.stdlib_module_names
    return not is_library and SITE_DIRECTORIES.isdisjoint(file.split("/"))


def find_generators(
    roots: Iterable[Any], limit: int = MAX_SEARCHED_OBJECTS, *, follows_code: bool = False
) -> list[RandomGenerator]:
    """Search about ``limit`` objects, nearest first, and skip large containers. None of the objects' methods run.

    With ``follows_code``, also search the user's classes, functions and modules.
    """
    found, waiting, seen = [], [*roots], set()
    for item in waiting:  # grows during iteration
        cls: Any = type(item)
        if id(item) in seen or cls.__class__.__hash__ is None:
            continue
        seen.add(id(item))
        adapt, length, is_opaque = _classify(cls)
        if adapt is not None:
            found.append(adapt(item))
        elif is_opaque or len(waiting) > limit or (length is not None and length(item) > limit // 4):
            continue
        elif not issubclass(cls, _CODE_TYPES) or (follows_code and _is_user_code(item)):
            waiting += [part for part in gc.get_referents(item) if id(type(part)) not in _PLAIN_TYPE_IDS]
    return found


def reseed_global_generators(cls: type) -> None:
    """In a forked child, reseed NumPy's generator and those in the globals of ``cls``. `random` reseeds itself."""
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    roots = [*members, *(member.__globals__ for member in members if type(member) is FunctionType)]
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    for generator in find_generators(roots, follows_code=True):
        generator.reseed()
