"""Keep rayraft's calls to Ray from starting a cluster, as most Ray functions do when they find no connection.

A check before each call would race with the loss of the connection, so the decision is made inside Ray's own check.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable

from rayraft.ray.private import wrap_auto_init_flag


class AutoInitGuard:
    """Replaces the flag that Ray tests before it connects by itself. The application's own calls are unaffected."""

    def __init__(self, is_enabled: bool, allows: Callable[[], bool | None], error: Callable[[], Exception]) -> None:
        self._is_enabled, self._allows, self._error = is_enabled, allows, error

    def __bool__(self) -> bool:
        is_allowed = self._allows()
        if is_allowed is None:
            modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe(1)))
            if any(str(module).startswith("rayraft.") for module in modules):
                raise self._error()
        return self._is_enabled and is_allowed is not False


def guard_auto_init(allows: Callable[[], bool | None], error: Callable[[], Exception]) -> None:
    """Let Ray connect by itself only if ``allows`` returns True. On None, rayraft's calls raise ``error``."""
    wrap_auto_init_flag(lambda flag: flag if isinstance(flag, AutoInitGuard) else AutoInitGuard(flag, allows, error))
