"""Keep the global random generators that a constructor has used, such as the one that `torch.manual_seed` seeds.

Commands may draw from them, as dropout does, and the constructor runs in only one process.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NamedTuple
from weakref import WeakSet


class StateAccess(NamedTuple):
    save: Callable[[Any], Any]  # returns plain values, which every version of the module can load
    restore: Callable[[Any, Any], object]


def _plain(state: Any) -> Any:
    if isinstance(state, dict):
        return {name: _plain(value) for name, value in state.items()}
    return state.tolist() if hasattr(state, "tolist") else state


def _restore_numpy(module: Any, state: dict[str, Any]) -> None:
    if type(module.get_bit_generator()).__name__ != state["bit_generator"]:
        module.set_bit_generator(getattr(module, state["bit_generator"])())
    module.set_state(state)


_MODULES = {
    "random": StateAccess(lambda module: module.getstate(), lambda module, state: module.setstate(state)),
    "numpy.random": StateAccess(lambda module: _plain(module.get_state(legacy=False)), _restore_numpy),
    "torch": StateAccess(
        lambda module: bytes(module.get_rng_state().tolist()),
        lambda module, state: module.set_rng_state(module.ByteTensor(list(state))),
    ),
}


class GlobalGenerators:
    """The generators that belong in one object's snapshots. Digests omit them, because queries may draw too."""

    def __init__(self) -> None:
        self._states: dict[str, Any] = {}
        self._pid = os.getpid()

    @contextmanager
    def tracking(self) -> Iterator[None]:
        """Adopt the generators that the block changes."""
        before = _current_states()
        yield
        self._states = {name: state for name, state in _current_states().items() if state != before.get(name)}
        _in_use.add(self)

    def saved(self) -> dict[str, Any]:
        """Return their states. A forked child returns those from before the fork, which reseeds `random`."""
        if os.getpid() == self._pid:
            self._states = {name: _MODULES[name].save(sys.modules[name]) for name in self._states}
        return self._states

    def restore(self, states: dict[str, Any]) -> None:
        for name, state in states.items():
            _MODULES[name].restore(import_module(name), state)
        self._states = states
        _in_use.add(self)


def _current_states() -> dict[str, Any]:
    return {name: access.save(sys.modules[name]) for name, access in _MODULES.items() if name in sys.modules}


_in_use: WeakSet[GlobalGenerators] = WeakSet()


def save_global_generators() -> None:
    """Call this before forking a child that saves the state."""
    for generators in list(_in_use):
        generators.saved()
