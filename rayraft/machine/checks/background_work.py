"""Notice the threads and tasks that a constructor starts. Replicas load a snapshot, so none of them has these."""

from __future__ import annotations

import re
import sys
import threading
from contextlib import suppress
from typing import Any

from rayraft.machine.pickling.locks import TIMER_ADVICE

# rayraft's own threads, and those that native code such as Ray has started.
_IGNORED_THREAD_PREFIXES = ("rayraft", "ray_", "Dummy-")


def background_work() -> dict[Any, str]:
    """Describe each thread of this process, and each task of this thread's event loop."""
    found: dict[Any, str] = {
        thread: "a thread named " + repr(re.sub(r"[-_]\d+", "", thread.name))  # the numbers differ between shards
        for thread in threading.enumerate()
        if not thread.name.startswith(_IGNORED_THREAD_PREFIXES)
    }
    with suppress(KeyError, AttributeError, RuntimeError):  # asyncio is not loaded, or no loop is running
        found |= dict.fromkeys(sys.modules["asyncio"].all_tasks(), "an asyncio task")
    return found


def background_work_warnings(cls: type, before: dict[Any, str]) -> list[str]:
    """Compare the `background_work` after ``__init__`` with that ``before`` it."""
    if not (started := {text for work, text in background_work().items() if work not in before}):
        return []
    return [
        f"{cls.__name__}.__init__ left {' and '.join(sorted(started))} running. Such work never sees the replicated "
        f"object, because replicas load a snapshot instead of running __init__. {TIMER_ADVICE}"
    ]


def describe_constructor_error(error: Exception) -> str:
    text = f"{type(error).__name__}: {error}"
    return f"{text.rstrip('.')}. {TIMER_ADVICE}" if isinstance(error, RuntimeError) and "event loop" in text else text
