"""Keep rayraft's calls to Ray from starting a cluster, as most Ray functions do when they find no connection.

A check before each call would race with the loss of the connection, so the decision is made inside Ray's own check.
"""

import sys
import traceback
from collections.abc import Callable, Iterator
from itertools import dropwhile
from typing import Any

from rayraft.ray.private import wrap_auto_init_flag

type Rule = Callable[[], bool | None]


class AutoInitGuard:
    """Replaces the flag that Ray tests before it connects by itself. The application's own calls are unaffected."""

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self.rules: dict[Rule, Callable[[], Exception]] = {}

    def __bool__(self) -> bool:
        is_enabled = self._is_enabled
        for allows, error in [*self.rules.items()]:
            is_allowed = allows()
            if is_allowed is None and "rayraft" in _packages_calling_ray():
                raise error()
            is_enabled = is_enabled and is_allowed is not False
        return is_enabled


def guard_auto_init(allows: Rule, error: Callable[[], Exception]) -> None:
    """Keep Ray from connecting by itself while ``allows`` returns False. On None, rayraft's calls raise ``error``."""

    def add_rule(flag: Any) -> AutoInitGuard:
        guard = flag if isinstance(flag, AutoInitGuard) else AutoInitGuard(flag)
        guard.rules[allows] = error
        return guard

    wrap_auto_init_flag(add_rule)


def is_direct_call_from_rayraft() -> bool:
    """Return whether rayraft itself, not a callback that it runs, made the Ray call that a rule is examining."""
    return next(_packages_calling_ray(), "") == "rayraft"


def _packages_calling_ray() -> Iterator[str]:
    """Yield the top-level package of each frame outside the Ray call in progress, innermost first."""
    frames = traceback.walk_stack(sys._getframe(1))
    packages = (str(frame.f_globals.get("__name__", "")).partition(".")[0] for frame, _ in frames)
    return (name for name in dropwhile(lambda name: name != "ray", packages) if name != "ray")
