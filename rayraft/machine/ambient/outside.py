"""Observe, with an audit hook, whether a command uses a file, a socket or a process.

All replicas may find the same file, so comparing them does not show that a replay could find another.
"""

import os
import sys
import threading
from functools import cache
from pathlib import Path
from typing import Any
from weakref import WeakSet

from rayraft.machine.ambient.callers import is_users_access, is_users_submission
from rayraft.machine.ambient.time_zone import LOCAL_ZONE_FILE, ZONE_DIRECTORY
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.context import QUERY_TIME
from rayraft.machine.code.modules import is_installed_file

_READING_EVENTS = frozenset({"open", "os.listdir", "os.scandir", "glob.glob"})  # their first argument is a path
_THREAD_EVENTS = frozenset({"_thread.start_new_thread", "_thread.start_joinable_thread"})
_EVENTS = frozenset(
    {
        *_READING_EVENTS,
        *_THREAD_EVENTS,
        *("os.chmod", "os.chown", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink"),
        *("os.truncate", "os.utime", "sqlite3.connect"),
        *("socket.bind", "socket.connect", "socket.sendmsg", "socket.sendto", "http.client.send"),
        *("socket.getaddrinfo", "socket.gethostbyaddr", "socket.gethostbyname", "socket.gethostname"),
        *("subprocess.Popen", "os.fork", "os.forkpty", "os.kill", "os.posix_spawn", "os.system"),
    }
)
_constant_paths = [os.devnull, LOCAL_ZONE_FILE, "/etc/timezone", str(ZONE_DIRECTORY)]
_helpers = WeakSet[threading.Thread]()  # the threads that methods have started, which a pool keeps for later commands


@cache
def watch_outside() -> None:
    """Add the hook, once. Python cannot remove it, but it does nothing outside a user's method."""
    import zoneinfo  # it loads Python's build configuration, which a client does not need

    _constant_paths.extend(zoneinfo.TZPATH)
    sys.addaudithook(_on_event)


def has_helper_threads() -> bool:
    """Return whether a thread that the user's methods have started still exists."""
    return bool(_helpers)


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    """Python calls this for every audit event of the process, such as each call of `id`."""
    if event not in _EVENTS:
        return
    query_starts_thread = event in _THREAD_EVENTS and QUERY_TIME.clock is not None
    if APPLY_CONTEXT.entry_services is None and not query_starts_thread:
        return
    is_in_helper = not (query_starts_thread or APPLY_CONTEXT.is_in_command())
    if is_in_helper and not (_helpers and threading.current_thread() in _helpers):
        return
    frame = sys._getframe().f_back
    if event in _THREAD_EVENTS:
        thread = getattr(args[0], "__self__", None)
        if isinstance(thread, threading.Thread) and is_users_submission(frame, is_in_helper=is_in_helper):
            _helpers.add(thread)
    elif is_users_access(frame, is_in_helper=is_in_helper) and not _is_repeatable(event, args):
        has_name = bool(args) and isinstance(args[0], str | bytes | os.PathLike)
        APPLY_CONTEXT.on_outside(f"{event} {os.fsdecode(args[0])!r}" if has_name else event)


def _is_repeatable(event: str, args: tuple[Any, ...]) -> bool:
    """Return whether the event concerns only memory, time zone data, or the files of Python and its packages."""
    if not args or not isinstance(args[0], str | bytes | os.PathLike):
        return False
    name = os.fsdecode(args[0])
    if event == "sqlite3.connect":
        return name in ("", ":memory:") or name.startswith("file::memory:") or "mode=memory" in name
    if event not in _READING_EVENTS:
        return False
    path = os.path.abspath(name)
    return is_installed_file(path) or any(Path(path).is_relative_to(each) for each in _constant_paths)
