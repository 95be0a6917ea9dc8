"""Shorten the traceback of a refusal, whose message says everything, to the frames of the user's code."""

import sys
from types import TracebackType

_LIBRARY_PACKAGES = sys.stdlib_module_names | {"cloudpickle", "ray", "rayraft"}


def is_library_frame(trace: TracebackType) -> bool:
    package, _, _ = str(trace.tb_frame.f_globals.get("__name__")).partition(".")
    return package in _LIBRARY_PACKAGES


def hide_library_frames(error: BaseException) -> None:
    """Trim an error that a public function has caught. A bare ``raise`` then adds only the frames of its callers."""
    trace = error.__traceback__
    kept = []
    while trace is not None:
        if not is_library_frame(trace):
            kept.append(trace)
        trace = trace.tb_next
    for each in reversed(kept):
        trace = TracebackType(trace, each.tb_frame, each.tb_lasti, each.tb_lineno)
    error.with_traceback(trace)

    # A traceback starts where its error was caught. One that the user's code is handling stays as it is.
    earlier = error.__cause__ or error.__context__
    if earlier is not None and earlier.__traceback__ is not None and is_library_frame(earlier.__traceback__):
        object.__setattr__(error, "__suppress_context__", True)
        hide_library_frames(earlier)
