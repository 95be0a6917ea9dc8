"""Name the attributes that a pickle round trip changes."""

from __future__ import annotations

import gc
import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

from rayraft.machine.pickling.state import object_state, state_attributes

log = logging.getLogger("rayraft")
MAX_SEARCHED_OBJECTS = 100_000  # per attribute; the search stops after the level that exceeds this


class Losses:
    """What one pickle does not preserve."""

    def __init__(self) -> None:
        self._found: dict[int, tuple[Any, str]] = {}  # by ID; the reference keeps the ID from being reused

    def add(self, obj: Any, what: str) -> None:
        self.add_warning(
            obj,
            f"may behave differently after a restart, because a snapshot does not preserve {what}. Store an "
            "independent value, or omit it in __getstate__ and recreate it in __setstate__",
        )

    def add_warning(self, obj: Any, text: str) -> None:
        """``text`` follows the name of the attribute that holds ``obj``."""
        self._found[id(obj)] = obj, text

    def describe(self, owner: Any) -> list[str]:
        """Return a message for each affected attribute of ``owner``."""
        if not self._found:
            return []
        attributes = state_attributes(object_state(owner)) or getattr(owner, "__dict__", {})
        places = {
            f"the attribute {name!r}": what
            for name, value in attributes.items()
            if (what := self._search(value, owner))
        }
        return [
            f"{place} of {type(owner).__name__} {what}"
            for place, what in (places or {"the state": next(iter(self._found.values()))[1]}).items()
        ]

    def _search(self, value: Any, owner: Any) -> str:
        seen, level = {id(owner)}, [value]
        while level and len(seen) < MAX_SEARCHED_OBJECTS:
            for each in level:
                if id(each) in self._found:
                    return self._found[id(each)][1]
            new = {id(each): each for each in level if id(each) not in seen}
            seen.update(new)
            level = gc.get_referents(*(v for v in new.values() if not isinstance(v, (type, FunctionType, ModuleType))))
        return ""


class LossLog:
    """Warns about each loss once. A forked child cannot record that it has, so the next one repeats the warning."""

    def __init__(self) -> None:
        self.messages: list[str] = []
        self._pid = os.getpid()

    def warn(self, losses: Losses, owner: Any) -> None:
        self.log_once(losses.describe(owner))

    def warn_about_omissions(self, owner: Any) -> None:
        """Name the attributes that ``__getstate__`` omits and nothing recreates."""
        cls = type(owner)
        if hasattr(cls, "__setstate__") or hasattr(cls, "__getattr__"):
            return
        saved = state_attributes(object_state(owner)) or {}
        self.log_once(
            f"the attribute {name!r} of {cls.__name__} is missing on every replica, because __getstate__ omits it and "
            "replicas load a snapshot instead of running __init__. Recreate it in __setstate__"
            for name in getattr(owner, "__dict__", ())
            if name not in saved and not hasattr(cls, name)
        )

    def log_once(self, messages: Iterable[str]) -> None:
        for message in messages:
            if message in self.messages:
                continue
            self.messages.append(message)
            if os.getpid() == self._pid:
                log.warning("%s", message)
            else:  # another thread may have held the lock of a log stream during the fork
                with suppress(OSError):
                    os.write(2, f"rayraft: {message}\n".encode())
