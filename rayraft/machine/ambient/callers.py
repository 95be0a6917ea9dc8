"""Tell the user's code from the other code that runs on its thread.

Only some nodes log a record, import a module or collect an object during a given command. If such work used the entry's
clock and random bytes, the values that the command gets next would differ between nodes.
"""

import sys
from collections.abc import Callable
from types import FrameType, FunctionType
from typing import Any

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.wire.requests import AMBIENT_RULES, FACTORY_RULES

# Whatever these packages call is incidental to the command.
_INCIDENTAL_PACKAGES = frozenset({"cloudpickle", "importlib", "logging", "warnings", "weakref"})
# These wait for timeouts or name things outside the object, so they need the real sources too.
_PACKAGES_WITH_REAL_SOURCES = _INCIDENTAL_PACKAGES | {
    "concurrent",
    "multiprocessing",
    "queue",
    "ray",
    "subprocess",
    "tempfile",
    "threading",
}
# These read source code, or describe the installation. `importlib.resources` is not one: it reads the user's data too.
_READERS_OF_INSTALLATION = (_INCIDENTAL_PACKAGES - {"importlib"}) | {
    "_py_warnings",
    "importlib._bootstrap",
    "importlib._bootstrap_external",
    "importlib.metadata",
    "joblib.externals.loky.backend.context",
    "mimetypes",
    "platform",
    "threadpoolctl",
    "traceback",
}


def _call(function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


_call_from_script = FunctionType(_call.__code__, {"__name__": "__main__"})


def call_for_user(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function that the user has chosen, such as ``uuid4`` as a default factory, as the user's code would."""
    call = _call if APPLY_CONTEXT.predates(FACTORY_RULES) else _call_from_script
    return call(function, *args)


def is_in_current_command() -> bool:
    """Return whether this thread runs a user's command that was logged under `AMBIENT_RULES` or later."""
    context = APPLY_CONTEXT
    return context.entry_services is not None and not context.entry_predates(AMBIENT_RULES) and context.is_in_command()


def is_users_reading(frame: FrameType | None) -> bool:
    """Return whether ``frame`` reads a clock or a random source for the user's method, even through a library."""
    return _serves_users_method(frame, _PACKAGES_WITH_REAL_SOURCES, "rayraft.")


def is_users_submission(frame: FrameType | None, *, is_in_helper: bool = False) -> bool:
    """Return whether ``frame`` sends a call or starts a thread for the user's method, even through rayraft's code."""
    return _serves_users_method(frame, _INCIDENTAL_PACKAGES, "rayraft.machine.", has_users_frame=is_in_helper)


def is_users_access(frame: FrameType | None, *, is_in_helper: bool) -> bool:
    """Return whether ``frame`` uses a file, a socket or a process for the user's method, or for a thread of it."""
    return _serves_users_method(frame, _READERS_OF_INSTALLATION, "rayraft.", has_users_frame=is_in_helper)


def _serves_users_method(
    frame: FrameType | None, excluded: frozenset[str], outer_prefix: str, *, has_users_frame: bool = False
) -> bool:
    """Walk up the stack as far as the first module whose name starts with ``outer_prefix``."""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(outer_prefix):
            break
        package = module.partition(".")[0]
        function = frame.f_code.co_name
        is_import = function == "<module>" and "__spec__" in frame.f_locals  # unlike code that is passed to eval
        if package in excluded or module in excluded or is_import or function == "__del__":
            return False
        if package == "asyncio" and not has_users_frame:  # an event loop's own timeouts, unlike the coroutines in it
            return False
        if package not in sys.stdlib_module_names and package != "rayraft":
            has_users_frame = True
        frame = frame.f_back
    return has_users_frame
