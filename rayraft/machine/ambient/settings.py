"""Observe and undo what a constructor changes in logging, the environment and the thread's decimal context."""

import decimal
import importlib.util
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, SourceFileLoader
from typing import Any, NamedTuple

from rayraft.machine.ambient.decimal_context import DecimalContext, read_decimal_fields
from rayraft.machine.ambient.output import silenced
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.modules import is_installed_file
from rayraft.machine.wire.requests import SET_UP_RULES

# Precedes a pickle that belongs to a class whose constructor changes a setting. These opcodes push a string and pop it,
# so every unpickler skips them, including that of the previous release.
SET_UP_MARK = b"\x8c\x06set up0"

_LOGGER_DEFAULTS = {"level": logging.NOTSET, "propagate": True, "disabled": False}


class Setting(NamedTuple):
    write: Callable[[Any, Any, Any], None]  # takes the owner, the key and a value
    owner: Any
    key: Any
    default: Any = None  # its value while it does not exist


class SettingChanges:
    """What a block has changed. An import runs once, so its changes are never undone. A library's do not count."""

    def __init__(self) -> None:
        self.has_any = False
        self._earlier: dict[Setting, Any] = {}
        self._handlers: list[logging.Handler] = []  # those that predate the block
        self._thread: int | None = None  # the block's, except while it imports a library

    @contextmanager
    def observing(self) -> Iterator[None]:
        self._handlers = [handler for logger in _loggers() for handler in logger.handlers]
        self._earlier = _read(self._handlers)
        self._thread = threading.get_ident()
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)
            self._thread = None
            self._earlier = _replaced(self._earlier, _read(self._handlers))
            self.has_any |= bool(self._earlier)

    def undo(self) -> None:
        """Call this on the block's thread."""
        for setting, value in self._earlier.items():
            setting.write(setting.owner, setting.key, value)
        logging.root.setLevel(logging.root.level)  # clears the levels that loggers have cached
        self._earlier = {}

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find a module as usual, and observe its code separately when it runs."""
        if self._thread != threading.get_ident():
            return None
        with self._importing(is_library=True):
            spec = importlib.util.find_spec(name)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            importing = self._importing(is_library=is_installed_file(spec.loader.path))
            vars(spec.loader)["exec_module"] = importing(spec.loader.exec_module)
        return spec

    @contextmanager
    def _importing(self, *, is_library: bool) -> Iterator[None]:
        thread = self._thread
        if is_library:
            self._thread = None
        before = _read(self._handlers)
        try:
            yield
        finally:
            self._thread = thread
            if thread is not None:
                changed = _replaced(_read(self._handlers), before)
                is_new = any(value != self._earlier.get(each, each.default) for each, value in changed.items())
                self.has_any |= is_new and not is_library  # a library that this module imports has been accounted for
                self._earlier |= changed


class ProcessSettings:
    """The settings that a constructor has made in a node's process. Use it only on the object's thread."""

    def __init__(self) -> None:
        self.source: tuple[type, int] | None = None  # the class and its version
        self.changes = SettingChanges()
        self.decimal = DecimalContext()

    @contextmanager
    def replacing(self, cls: type, version: int) -> Iterator[None]:
        """Undo the present settings, and adopt those that the block makes."""
        self.undo()
        with self.decimal.setting_up(), self.changes.observing():
            yield
        self.source = cls, version

    def undo(self) -> None:
        with self.decimal.setting_up():
            self.changes.undo()
        self.source, self.changes = None, SettingChanges()


@contextmanager
def undoing_settings() -> Iterator[SettingChanges]:
    """Run constructors for throwaway objects, which must not add their handlers to the process a second time."""
    changes = SettingChanges()
    is_older_entry = APPLY_CONTEXT.predates(SET_UP_RULES)
    try:
        with changes.observing():
            yield changes
    finally:
        if not is_older_entry:
            changes.undo()


@contextmanager
def only_checking() -> Iterator[SettingChanges]:
    """Like `undoing_settings`, for code whose prints and log records would describe something that never happened."""
    with silenced(), undoing_settings() as changes:
        yield changes


def _loggers() -> list[logging.Logger]:
    named = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(each for each in named if isinstance(each, logging.Logger))]


def _read(handlers: list[logging.Handler]) -> dict[Setting, Any]:
    values: dict[Setting, Any] = {Setting(_set_variable, None, name): text for name, text in os.environ.copy().items()}
    values |= {Setting(_set_decimal, None, name): value for name, value in read_decimal_fields().items()}
    values[Setting(setattr, logging.root.manager, "disable")] = logging.root.manager.disable
    for logger in _loggers():
        values |= {Setting(setattr, logger, name, new): getattr(logger, name) for name, new in _LOGGER_DEFAULTS.items()}
        values |= {Setting(_set_handler, logger, handler, False): True for handler in logger.handlers}
    for handler in handlers:
        values |= {Setting(setattr, handler, name): getattr(handler, name) for name in ("level", "formatter")}
    for owner in (*_loggers(), *handlers):
        values[Setting(_set_filters, owner, "filters", ())] = tuple(owner.filters)
    return values


def _replaced(old: dict[Setting, Any], new: dict[Setting, Any]) -> dict[Setting, Any]:
    """Return the values of ``old`` that are different in ``new``."""
    values = {setting: old.get(setting, setting.default) for setting in old | new}
    return {setting: value for setting, value in values.items() if value != new.get(setting, setting.default)}


def _set_variable(_: None, name: str, text: str | None) -> None:
    if text is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = text


def _set_decimal(_: None, name: str, value: Any) -> None:
    setattr(decimal.getcontext(), name, value)


def _set_filters(owner: logging.Filterer, name: str, filters: tuple[Any, ...]) -> None:
    setattr(owner, name, list(filters))


def _set_handler(logger: logging.Logger, handler: logging.Handler, is_attached: bool) -> None:
    if is_attached:
        logger.addHandler(handler)
    else:
        logger.removeHandler(handler)
        handler.close()
