"""Refuse a key that a task has made twice with `rayraft.task_key`, because it may stand for two units of work.

A loop that calls `task_key` each time may repeat one command or send many. Only a key that is made once says which.
"""

import re
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

from rayraft.errors import BadCall
from rayraft.util.per_process import per_process_lock

MAX_REMEMBERED: Final = 10_000  # tasks, and uses of their keys
_TASK_KEY: Final = re.compile(r"(?=([0-9a-f]{32}))")  # a lookahead, because a prefix may end in a digit


@dataclass(slots=True, eq=False)
class _Attempt:
    calls: int = 0  # of `task_key`


_lock = per_process_lock()
_attempts: OrderedDict[str, _Attempt] = OrderedDict()  # by task key
_calls_at_first_use: OrderedDict[tuple[_Attempt, str, str], int] = OrderedDict()  # by attempt, group and key


def count_call(task_key: str) -> None:
    """Record that `task_key` has returned this key."""
    with _lock():
        _remember(_attempts, task_key, _Attempt()).calls += 1


def begin_attempt(task_key: str) -> None:
    """Forget a task's earlier attempt in this process, whose keys the new one is meant to repeat."""
    with _lock():
        _attempts.pop(task_key, None)


def check_use(group: str, key: str) -> None:
    """Raise BadCall if ``key`` contains a task key, and an earlier call of `task_key` has led to the same key."""
    if not _attempts:
        return
    with _lock():
        for task_key in _TASK_KEY.findall(key):
            if (attempt := _attempts.get(task_key)) is None:
                continue
            use = attempt, group, key
            if use not in _calls_at_first_use:
                _remember(_calls_at_first_use, use, attempt.calls)
            # Without a suffix, all calls have returned this key, even if they came before its first use.
            elif attempt.calls > (1 if key == task_key else _calls_at_first_use[use]):
                raise BadCall(
                    f"this task has called rayraft.task_key() again and got the idempotency key {key!r:.200} for "
                    f"{group!r} a second time, so a new command would be taken for a repeat. Call `key = "
                    "rayraft.task_key()` once, before any loop. Give each command its own suffix, as in "
                    "f'{key}/{number}', and use the same key only to retry that command"
                )


def _remember(recent: OrderedDict[Any, Any], key: object, default: object) -> Any:
    """Like `dict.setdefault`, but keep only the most recently used items."""
    value = recent.setdefault(key, default)
    recent.move_to_end(key)
    if len(recent) > MAX_REMEMBERED:
        recent.popitem(last=False)
    return value
