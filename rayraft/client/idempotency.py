"""Attach an idempotency key to a command. `rayraft.machine.idempotency` is the group's side."""

import re
from collections.abc import Callable
from typing import Any, NamedTuple
from uuid import UUID

from rayraft.errors import BadConfiguration
from rayraft.machine.calls import encode_keyed
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.idempotency import FINGERPRINT_BYTES, USER_KEYS
from rayraft.machine.pickling.external_objects import foreign_identity
from rayraft.util.lazy import load_if_ray_is_imported

# The ID of a Ray task: its own part, no actor, and a job's number. Those of actor calls are unique across clusters.
_TASK_ID = re.compile(r"[0-9a-f]{16}f{24}[0-9a-f]{6}00", re.IGNORECASE)

ray_session_name: Callable[[], str] = str  # `rayraft.ray.task_keys` replaces this


class IdempotencyKey(NamedTuple):
    scope: int
    text: str
    type_letter: bytes = b""  # tells an integer or bytes from the string with the same text

    @classmethod
    def of(cls, given: object) -> IdempotencyKey:
        """Return the key for the argument of `Handle.options`. Raise BadConfiguration."""
        if isinstance(given, cls):
            return given
        if not isinstance(given, (str, bytes, int, UUID)) or isinstance(given, bool) or given in ("", b""):
            raise BadConfiguration(
                f"idempotency_key must be a non-empty string, bytes, an integer or a UUID, not {given!r:.200}. Use "
                "something that is the same in every attempt, such as rayraft.task_key()"
            )
        text = str.__str__(given) if isinstance(given, str) else str(given)
        text += _cluster_suffix(given)
        type_letter = b"i" if isinstance(given, int) else b"b" if isinstance(given, bytes) else b""
        return cls(USER_KEYS, text.encode(errors="backslashreplace").decode(), type_letter)

    def in_batch(self, position: int) -> IdempotencyKey:
        """Return the key of a batch's command. The first has the key itself, so a single call cannot reuse it."""
        return self._replace(text=f"{self.text}\0{position}") if position else self

    def wrap(self, call: bytes, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Add this key to an encoded call.

        The fingerprint hashes the arguments' content, because their pickles differ between processes. rayraft's own
        keys belong to one call by construction, so they are spared that cost.
        """
        identity = (method, args, sorted(kwargs.items())) if self.scope == USER_KEYS else method
        fingerprint = digest_of(identity, _content)[:FINGERPRINT_BYTES] + self.type_letter
        return encode_keyed(self.scope, self.text, fingerprint, call)


def _cluster_suffix(key: str | bytes | int | UUID) -> str:
    """Return what makes a key unique across Ray clusters if it contains a task ID, which every new cluster repeats.

    The ID is recognized by its form, so the key is the same in every thread and process that it is passed to.
    """
    if isinstance(key, bytes):
        spellings = f"{key!r} {key.hex()}"
    elif isinstance(key, int):
        spellings = f"{key:048x}"
    else:
        spellings = key if isinstance(key, str) else ""
    if _TASK_ID.search(spellings) is None:
        return ""
    load_if_ray_is_imported()
    session = ray_session_name()
    return f" in {session}" if session else ""


def _content(value: Any) -> Any:
    return foreign_identity(value) or state_content(value)


def check_not_chunked(key: IdempotencyKey | None, chunked: bool) -> None:
    if key is not None and chunked:
        raise BadConfiguration(
            "idempotency_key cannot be combined with chunked=True, because a reshard changes how a command is split. "
            "Use chunked=False, and give the keys of one command a common {tag}"
        )
