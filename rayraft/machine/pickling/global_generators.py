"""Give each object its own state for the global random generators of `random`, NumPy and PyTorch.

Commands draw from them, as dropout does, so they must be the same on every node, whatever queries have drawn there.
"""

import importlib.util
import random
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from importlib.machinery import ModuleSpec
from typing import Any, NamedTuple

SeedSource = Callable[[str, int], bytes]  # given a generator's name and a size, returns the entry's seed for it
States = dict[str, Any]  # by the name of the generator's module

_MT19937_WORDS = struct.Struct("<624I")
_spare_bit_generators: list[Any] = []  # creating one takes longer than a small command


class StateAccess(NamedTuple):
    save: Callable[[Any], Any]  # returns plain values, which every version of the module can load
    restore: Callable[[Any, Any], object]
    draw: Callable[[Any], object]
    required_name: str  # NumPy has it since 1.24


def _plain(state: Any) -> Any:
    if isinstance(state, dict):
        return {name: _plain(value) for name, value in state.items()}
    return state.tolist() if hasattr(state, "tolist") else state


def _restore_numpy(module: Any, state: dict[str, Any]) -> None:
    if type(module.get_bit_generator()).__name__ != state["bit_generator"]:
        module.set_bit_generator(getattr(module, state["bit_generator"])(0))
    module.set_state(state)


_MODULES = {
    "random": StateAccess(
        lambda module: module.getstate(),
        lambda module, state: module.setstate(state),
        lambda module: module.random(),
        "getstate",
    ),
    "numpy.random": StateAccess(
        lambda module: _plain(module.get_state(legacy=False)),
        _restore_numpy,
        lambda module: module.random(),
        "set_bit_generator",
    ),
    "torch": StateAccess(
        lambda module: bytes(module.get_rng_state().tolist()),
        lambda module, state: module.set_rng_state(module.frombuffer(bytearray(state), dtype=module.uint8)),
        lambda module: module.rand((), device="cpu"),
        "default_generator",
    ),
}


class GlobalGenerators:
    """The generators that one object's commands see. Digests omit them.

    1. A generator is *kept* once the constructor has used it or a command has seeded it. It then continues from one
       entry to the next, as in a plain program, and snapshots hold its state.
    2. Any other generator starts from the seed of each entry, so a restored backup does not repeat lost numbers.
    3. The process's own generators are the same after an entry as before it.

    Commands get a private instance for `random`. NumPy and PyTorch have no hook for that, so an entry borrows theirs.
    """

    def __init__(self) -> None:
        self._kept: States = {}
        self._seed_of: SeedSource | None = None  # of the running entry
        self._random: random.Random | None = None  # of the running entry, once it is used
        self._outer_borrow: Callable[[str], None] | None = None  # of the entry in which the running one is nested
        self._loans = ExitStack()
        self._has_loans = False  # most entries have none, and skip the stack

    @contextmanager
    def tracking(self) -> Iterator[None]:
        """Keep the generators that the block changes."""
        before = _current_states()
        yield
        self._kept = {name: state for name, state in _current_states().items() if state != before.get(name)}
        for name in self._kept:  # so that the next constructor in this process changes it with the same seed, too
            _MODULES[name].draw(sys.modules[name])

    def saved(self) -> States:
        """Return the states of the kept generators, as of the end of the last entry."""
        return dict(self._kept)

    def restore(self, states: States) -> None:
        self._kept = dict(states)

    def begin_entry(self, seed_of: SeedSource | None) -> None:
        """Provide the generators until `end_entry`. An entry without ``seed_of`` gets only the kept ones."""
        self._outer_borrow = _running.borrow
        self._seed_of = seed_of
        _running.borrow = self._borrow
        for name in _MODULES:
            is_private = name == "random" and seed_of is not None  # commands use `random_of_entry`
            if not is_private and name in sys.modules and _is_usable(name):
                self._borrow(name)

    def end_entry(self) -> None:
        _running.borrow = self._outer_borrow
        if self._random is not None and "random" in self._kept:
            self._kept["random"] = self._random.getstate()
        self._seed_of = self._random = None
        if self._has_loans:
            self._has_loans = False
            self._loans.close()

    def _borrow(self, name: str) -> None:
        module = sys.modules[name]
        self._has_loans = True
        if name in self._kept:
            self._loans.enter_context(_continuing(name, module, self._kept))
        elif self._seed_of is not None:
            seeded = _seeded_torch if name == "torch" else _seeded_numpy
            self._loans.enter_context(seeded(name, module, self._seed_of, self._kept))

    def random_of_entry(self) -> random.Random:
        """Return the generator behind the functions of `random`."""
        if self._random is None:
            assert self._seed_of is not None
            self._random = random.Random(int.from_bytes(self._seed_of("random", 32), "big"))
            if "random" in self._kept:
                self._random.setstate(self._kept["random"])
        return self._random

    def keep_random(self, is_kept: bool) -> None:
        """Record that a command has given `random` a seed, or has asked for a random one."""
        if is_kept:
            self._kept["random"] = self.random_of_entry().getstate()
        else:
            self._kept.pop("random", None)


def _is_usable(name: str) -> bool:
    """Return whether a generator's module is loaded, in a version that can lend it."""
    module = sys.modules.get(name)
    if module is None or getattr(module.__spec__, "_initializing", False):  # another thread is importing it
        return False
    return hasattr(module, _MODULES[name].required_name)


def _current_states() -> States:
    return {name: access.save(sys.modules[name]) for name, access in _MODULES.items() if _is_usable(name)}


# --- borrowing a process's generator ----------------------------------------------------------------------------------


@contextmanager
def _continuing(name: str, module: Any, kept: States) -> Iterator[None]:
    access = _MODULES[name]
    outer_state = access.save(module)
    access.restore(module, kept[name])
    try:
        yield
    finally:
        kept[name] = access.save(module)
        access.restore(module, outer_state)


@contextmanager
def _seeded_numpy(name: str, module: Any, seed_of: SeedSource, kept: States) -> Iterator[None]:
    outer_bits = module.get_bit_generator()
    with suppress(AttributeError):  # only the cached value below is needed, and reading a large state is slow
        module.get_state.__self__._bit_generator = _small_bit_generator(module)
    outer_state = module.get_state(legacy=False)
    bits = _spare_bit_generators.pop() if _spare_bit_generators else module.MT19937(0)
    key = list(_MT19937_WORDS.unpack(seed_of(name, _MT19937_WORDS.size)))
    module.set_bit_generator(bits)
    bits.state = {"bit_generator": "MT19937", "state": {"key": key, "pos": len(key)}}
    try:
        yield
    finally:
        was_seeded = bits._seed_seq is None  # `numpy.random.seed` clears it
        if was_seeded or module.get_bit_generator() is not bits:
            kept[name] = _MODULES[name].save(module)
        else:
            _spare_bit_generators.append(bits)
        module.set_bit_generator(outer_bits)
        if outer_state["has_gauss"]:  # a cached value, which a change of the bit generator drops
            module.set_state(outer_state | outer_bits.state)


@cache
def _small_bit_generator(module: Any) -> Any:
    return module.PCG64(0)


@contextmanager
def _seeded_torch(name: str, module: Any, seed_of: SeedSource, kept: States) -> Iterator[None]:
    generator = module.default_generator
    outer_state = generator.get_state()
    seed = int.from_bytes(seed_of(name, 8), "big")
    generator.manual_seed(seed)
    try:
        yield
    finally:
        if generator.initial_seed() != seed:
            kept[name] = _MODULES[name].save(module)
        generator.set_state(outer_state)


# --- modules that a command imports -----------------------------------------------------------------------------------


class _Running(threading.local):
    borrow: Callable[[str], None] | None = None  # takes a module's generator for the rest of this thread's entry


_running = _Running()


class _ImportWatcher:
    """Borrows the generator of a module that is imported during an entry, as ``numpy.random`` is at its first use."""

    def __init__(self) -> None:
        self._is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in _MODULES or _running.borrow is None or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            _borrow_after_loading(name, spec.loader)
        return spec


def _borrow_after_loading(name: str, loader: Any) -> None:
    load = loader.exec_module

    def load_and_borrow(module: Any) -> None:
        del loader.exec_module
        load(module)
        if _running.borrow is not None and hasattr(module, _MODULES[name].required_name):
            _running.borrow(name)

    loader.exec_module = load_and_borrow


def watch_imports(undo: ExitStack) -> None:
    sys.meta_path.insert(0, watcher := _ImportWatcher())
    undo.callback(sys.meta_path.remove, watcher)
