"""The step keys of histories that have `FLAG_LEGACY_KEYS`."""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from rayraft.client.waiting import current_task_or_thread
from rayraft.machine.hashing.digest import digest_of
from rayraft.workflows.values.call_identity import HASH_BYTES, display_value


class LegacyStepKeys:
    """Assigns step keys as earlier versions did, identifying a task or thread by the hash of its first call."""

    _current: ContextVar[LegacyStepKeys] = ContextVar("rayraft_first_call_keys")

    def __init__(self, path: str = "") -> None:
        self._path, self._owner, self._count = path, current_task_or_thread(), 0
        self._children: dict[bytes, int] = {}

    @contextmanager
    def as_root(self) -> Generator[None]:
        before = self._current.set(self)
        try:
            yield
        finally:
            self._current.reset(before)

    @classmethod
    def adopt_current_task(cls) -> None:
        """Let the current task continue the numbering of the thread that runs its event loop."""
        if (keys := cls._current.get(None)) is not None:
            keys._owner = current_task_or_thread()

    @classmethod
    def next(cls, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, bytes]:
        """Return the key and the hash of a call."""
        args, kwargs = tuple(map(display_value, args)), {key: display_value(value) for key, value in kwargs.items()}
        try:
            digest = digest_of((name, args, kwargs))[:HASH_BYTES]
        except Exception:
            digest = digest_of([name, *map(_digest_or_empty, (*args, *kwargs.items()))])[:HASH_BYTES]
        keys = cls._current.get()
        if keys._owner != current_task_or_thread():
            count = keys._children[digest] = keys._children.get(digest, 0) + 1
            cls._current.set(keys := cls(f"{keys._path}/{digest.hex()}.{count}"))
        keys._count += 1
        return f"{keys._path}:{keys._count}", digest


def _digest_or_empty(argument: Any) -> bytes:
    with suppress(Exception):
        return digest_of(argument)
    return b""
