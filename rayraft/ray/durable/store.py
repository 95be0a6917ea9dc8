"""One actor's keys in a `KeyValue`. Their layout is a format: see "Stored keys" in the reference of durable actors."""

from __future__ import annotations

import logging
import math
import shlex
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, NoReturn

import msgspec

from rayraft.client.handle import Handle, group_of
from rayraft.errors import (
    BadConfiguration,
    CommandTimeout,
    NoQuorum,
    NoSuchGroup,
    Overloaded,
    SessionExpired,
    StaleFence,
    WrongGroup,
    WrongVersion,
)

log = logging.getLogger("rayraft")
FORMAT = 1
KEY_PREFIX = "durable/"
OWNER_KEY = "owner"
STATE_KEY = "state"
OUTCOMES_PREFIX = "outcomes/"
MAX_REPLACED_ACTORS = 32
FIRST_WARNING_SECONDS = 5.0  # without a reply from the store
WARNING_INTERVAL_SECONDS = 30.0
RETRY_SECONDS = 1.0
_OUTAGES = CommandTimeout, NoQuorum, NoSuchGroup, Overloaded, SessionExpired
_REQUIRED_COMMANDS = frozenset({"commit", "put_if", "version"})
_ESCAPES = str.maketrans({"%": "%25", "{": "%7B", "}": "%7D"})  # braces would end the hash tag


class Owner(msgspec.Struct):
    """The process that may write an actor's keys. It is stored as JSON."""

    actor: str  # unique across Ray clusters, and the same after a restart
    process: str  # random
    description: str  # for people
    replaced: list[str] = []  # the actors that had the state before, newest first
    format: int = FORMAT


class Stored(NamedTuple):
    state: bytes  # empty if there is none
    outcome_pages: dict[str, bytes]
    is_same_actor: bool  # an earlier process of this Ray actor wrote them


class Outage:
    """Warns while the store does not answer."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._next_warning_at = 0.0

    def report(self, error: Exception) -> None:
        """Warn if it is time to, and pause unless the error is itself the end of a wait."""
        if time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + WARNING_INTERVAL_SECONDS
            text = "a durable actor's calls are waiting for its store (check `rayraft status %s`): %s"
            log.warning(text, self._store, error.__cause__ or error)
        time.sleep(RETRY_SECONDS if not isinstance(error, CommandTimeout) else 0.0)


class ActorStore:
    """Reads and writes the keys of one actor. Every operation is safe to repeat, and waits while the store is down.

    1. All keys share a hash tag, so a commit is atomic in a sharded store too.
    2. A commit takes effect only while the owner key has the version that `claim` gave it.
    3. The newest actor gets the state. One that it has replaced never takes the state back, even after a restart.
    """

    def __init__(self, handle: Handle, identity: str, owner: Owner, end_process: Callable[[], NoReturn]) -> None:
        if not group_of(handle).commands >= _REQUIRED_COMMANDS:
            raise BadConfiguration(
                f"the store {handle.name!r} of a durable actor must be a KeyValue or DiskKeyValue. Start one with "
                "rayraft.start(rayraft.KeyValue, name=..., data_dir=...), and pass its name as store="
            )
        self._name = handle.name
        self._impatient = handle.options(timeout=FIRST_WARNING_SECONDS)
        self._patient = handle.options(timeout=math.inf)
        self._identity = identity
        self._prefix = f"{KEY_PREFIX}{{{identity.translate(_ESCAPES)}}}/"
        self._owner_key = self._prefix + OWNER_KEY
        self._owner = owner
        self._end_process = end_process
        self._version = 0

    def __str__(self) -> str:
        return f"the state of {self._identity!r} in the store {self._name!r}"

    @property
    def delete_command(self) -> str:
        return f"rayraft delete {self._name} {shlex.quote(self._prefix)} --prefix"

    def read_state(self) -> bytes:
        state: bytes = self._call("get", self._prefix + STATE_KEY, b"")
        return state

    def claim(self) -> Stored:
        """Become the owner, which fences every earlier process, and return what they have committed."""
        is_same_actor = False
        self._call("version", self._owner_key)  # enables versions
        while True:
            current, version = self._read_owner()
            if current is not None and current.process == self._owner.process:
                break
            self._owner.replaced = self._predecessors(current)
            is_same_actor = current is not None and current.actor == self._owner.actor
            self._call("put_if", self._owner_key, msgspec.json.encode(self._owner).decode(), version)
        self._version = version
        stored = {key.removeprefix(self._prefix): value for key, value in self._call("scan", self._prefix)}
        pages = {key: value for key, value in stored.items() if key.startswith(OUTCOMES_PREFIX)}
        return Stored(stored.get(STATE_KEY, b""), pages, is_same_actor)

    def _read_owner(self) -> tuple[Owner | None, int]:
        found = self._call("read", [self._owner_key]) or {}
        if self._owner_key not in found:
            return None, 0
        text, version = found[self._owner_key]
        owner = msgspec.json.decode(text, type=Owner)
        if owner.format > FORMAT:
            raise WrongVersion(f"{self} has format {owner.format}, which needs a newer version of rayraft. Upgrade it")
        return owner, version

    def _predecessors(self, current: Owner | None) -> list[str]:
        if current is None:
            return []
        if current.actor == self._owner.actor:
            return current.replaced
        if self._owner.actor in current.replaced:
            raise self._taken_over_by(current)
        return [current.actor, *current.replaced][:MAX_REPLACED_ACTORS]

    def commit(self, changes: Mapping[str, bytes | None]) -> None:
        """Write and, for None, delete these keys atomically. Raise StaleFence unless this process is the owner."""
        put = {self._prefix + key: value for key, value in changes.items() if value is not None}
        gone = [self._prefix + key for key, value in changes.items() if value is None]
        if self._call("commit", {self._owner_key: self._version}, {}, put, gone):
            return
        current, _ = self._read_owner()
        if current is None:
            raise StaleFence(f"{self} was deleted while the actor was running. Kill the actor, and create it again")
        if current.actor == self._owner.actor:
            # Ray runs one of the two processes. If it is this one, Ray restarts it, and retries the calls.
            log.warning("%s belongs to another process of this actor, so this one exits", self)
            self._end_process()
        raise self._taken_over_by(current)

    def _taken_over_by(self, current: Owner) -> StaleFence:
        return StaleFence(
            f"{self} was taken over by {current.description}, so this actor answers no more calls. Use that actor, or "
            "give each its own name or key="
        )

    def _call(self, method: str, *args: Any) -> Any:
        """Call the store, however long that takes. The first attempt is a plain blocking call, which is fastest."""
        try:
            return getattr(self._impatient, method)(*args)
        except _OUTAGES as error:
            reason: Exception = error
        outage = Outage(self._name)
        pending = None
        while not isinstance(reason.__cause__ or reason, WrongGroup):
            outage.report(reason)
            try:
                if pending is None or pending.done():
                    pending = getattr(self._patient, method).remote(*args)
                return pending.result(timeout=FIRST_WARNING_SECONDS)
            except _OUTAGES as error:
                reason = error
        raise StaleFence(
            f"the store {self._name!r} was replaced by another group with that name. To load the state from there, "
            "restart the actor with ray.kill(actor, no_restart=False)"
        )
