"""Give each simulated node and client its own classes and modules, as if it ran in a separate process."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from types import ModuleType
from typing import Any, ClassVar
from unittest import mock
from weakref import WeakKeyDictionary, WeakValueDictionary

from cloudpickle import cloudpickle

from rayraft.machine.code import canonical, classes
from rayraft.machine.code.former_names import classes_by_former_name
from rayraft.machine.code.modules import MAIN_MODULE, Overlay, uninstall_overlay
from rayraft.machine.pickling import unpickling

USER_MODULE = "model_store"
_load_class = classes.load_first_working_pickle.__wrapped__
# The variables that belong to a process: the namespace and name of each, and a function that creates its value.
_VARIABLES: list[tuple[dict[str, Any], str, Any]] = [
    (vars(cloudpickle), "_DYNAMIC_CLASS_TRACKER_BY_ID", WeakValueDictionary),
    (vars(cloudpickle), "_DYNAMIC_CLASS_TRACKER_BY_CLASS", WeakKeyDictionary),
    (vars(canonical), "_canonical_classes", WeakValueDictionary),
    (vars(canonical), "_classes_in_use", WeakValueDictionary),
    (vars(classes), "load_first_working_pickle", lambda: lru_cache(4)(_load_class)),
    (vars(unpickling), "_result_exports", dict),
    (sys.modules, MAIN_MODULE, lambda: ModuleType(MAIN_MODULE)),
]


class Process:
    _current: ClassVar[Process | None] = None

    def __init__(self) -> None:
        self._values = [create() for *_, create in _VARIABLES]
        self._overlay: Overlay | None = None
        self._user_module: ModuleType | None = None

    def activate(self) -> None:
        """Run as this process until another one is activated. Call this inside `separate_processes`."""
        if (previous := Process._current) is self:
            return
        assert previous is not None
        previous._overlay = Overlay.current
        uninstall_overlay()
        previous._user_module = sys.modules.pop(USER_MODULE, None)
        for (namespace, name, _), value in zip(_VARIABLES, self._values, strict=True):
            namespace[name] = value
        if self._user_module is not None:
            sys.modules[USER_MODULE] = self._user_module
        if self._overlay is not None:
            self._overlay.install()
        Process._current = self


@contextmanager
def separate_processes() -> Iterator[None]:
    """Allow `Process.activate`, and return to the test's own process afterwards."""
    host = Process._current = Process()
    host._values = [namespace[name] for namespace, name, _ in _VARIABLES]
    try:
        with mock.patch.dict(classes_by_former_name, clear=True):  # other tests have renamed classes of the same name
            yield
    finally:
        host.activate()
        Process._current = None
