"""Which process may write an actor's keys."""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn

import msgspec

from rayraft.durable_actors import layout
from rayraft.durable_actors.connection import FIRST_WARNING_SECONDS, Connection
from rayraft.durable_actors.formats import durable_1
from rayraft.durable_actors.layout import MARK_PREFIX, OWNER_KEY, REPLACED_PREFIX, STARTING_KEY, Owner
from rayraft.errors import StaleFence, WrongVersion

log = logging.getLogger("rayraft")
POLL_SECONDS = 0.02  # while another actor is starting


class Ownership:
    """Guards every write to one actor's keys, whose names are relative here.

    1. A commit requires the mark of the previous one, and replaces it. So it fails after any other process's commit,
       and in a store that has lost a commit.
    2. A claim only makes the owner's commits wait. It ends with the claimant's first commit, which takes the state
       over, with `release`, or with the claimant's process.
    3. The newest actor gets the state. One that it has replaced never takes the state back, even after a restart.
    """

    def __init__(self, connection: Connection, identity: str, me: Owner, end_process: Callable[[], NoReturn]) -> None:
        self.prefix = layout.prefix_of(identity)
        self.subject = f"the state of {identity!r} in the store {connection.name!r}"
        self._connection = connection
        self._me = me
        self._end_process = end_process
        self._claim: dict[str, int] | None = None  # until the first commit, the versions that it requires
        self._takeover: dict[str, Any] = {}  # the keys that the first commit adds
        self._mark: str | None = None  # of the last commit that is known to have succeeded
        self._number = 0  # of the last commit that was sent
        self._is_paused = False

    @property
    def is_waiting(self) -> bool:
        return self._is_paused or self._connection.is_down

    # --- starting -----------------------------------------------------------------------------------------------------

    def read_small_keys(self) -> dict[str, Any]:
        """Read all keys at one moment, except for the numerous ones."""
        items = self._connection.call("scan", self.prefix, None, self.prefix + layout.SMALL_KEYS_START)
        keys = {key.removeprefix(self.prefix): value for key, value in items}
        self._decode(keys.get(OWNER_KEY))
        return keys

    def claim(self) -> tuple[dict[str, Any], Owner | None]:
        """Return the small keys, which now stay as they are, and the owner that has written them."""
        self._connection.call("version", self.prefix + OWNER_KEY)  # enables versions
        while True:
            found = self._read(OWNER_KEY, STARTING_KEY, REPLACED_PREFIX + self._me.actor)
            owner_text = found[OWNER_KEY][0]
            owner = self._decode(owner_text)
            starting = self._decode(found[STARTING_KEY][0])
            replaced = [] if owner is None else durable_1.replaced_actors(owner_text)
            is_same_actor = owner is not None and owner.actor == self._me.actor
            if starting == self._me:
                self._claim = {self.prefix + key: version for key, (_, version) in found.items()}
            if owner is not None and (self._me.actor in replaced or found[REPLACED_PREFIX + self._me.actor][1]):
                self.release()
                raise self._taken_over_by(owner)
            if starting == self._me:
                break
            if is_same_actor and starting is not None and starting.actor != self._me.actor:
                self._wait_for_start()  # a restart does not displace a newer actor
            else:
                arguments = self.prefix + STARTING_KEY, self._encoded(), found[STARTING_KEY][1]
                self._connection.call("put_if", *arguments, owned=True)
        if owner is not None and not is_same_actor:
            replaced.append(owner.actor)
        self._takeover = {OWNER_KEY: self._encoded(), **{REPLACED_PREFIX + actor: b"" for actor in replaced}}
        keys = self.read_small_keys()
        self._mark = next((key for key in keys if key.startswith(MARK_PREFIX)), None)
        self._number = 0 if self._mark is None else layout.parse_mark(self._mark)[0]
        return keys, owner

    def release(self) -> None:
        """Give up a claim that no commit has used."""
        if self._claim is not None:
            key = self.prefix + STARTING_KEY
            self._connection.call("commit", {key: self._claim[key]}, {}, {}, [key])

    def check_claim(self) -> None:
        if not self._connection.call("unchanged", self._claim, {}):
            raise self._refusal()

    # --- writing ------------------------------------------------------------------------------------------------------

    def commit(self, put: Mapping[str, Any], gone: Iterable[str], summary: layout.Summary) -> None:
        """Write and delete keys atomically. Raise StaleFence unless this process is the owner."""
        self._number += 1
        mark = layout.mark_key(self._number, self._me.process)
        put = {**put, mark: msgspec.msgpack.encode(summary)}
        gone = [*gone]
        if self._claim is not None:
            put |= self._takeover
        while self._mark != mark:
            ended = [] if self._mark is None else [self._mark]
            if self._claim is not None:
                ended.append(STARTING_KEY)
            if self._try(put, gone + ended):
                self._adopt(mark)

    def prepare(self, put: Mapping[str, Any], gone: Iterable[str] = ()) -> None:
        """Change keys that the state does not use. The mark stays, so this takes nothing over."""
        while not self._try(put, gone):
            pass

    def _try(self, put: Mapping[str, Any], gone: Iterable[str]) -> bool:
        prefix = self.prefix
        versions = self._claim or {prefix + STARTING_KEY: 0}
        marks = {prefix + MARK_PREFIX: []} if self._mark is None else {prefix + self._mark: [prefix + self._mark]}
        items = {prefix + key: value for key, value in put.items()}
        if self._connection.call("commit", versions, marks, items, [prefix + key for key in gone]):
            return True
        mark = self._own_mark()
        if mark is None:
            raise self._refusal()
        if mark == self._mark:
            self._wait_for_start()
        else:  # a commit has succeeded whose reply was lost
            self._adopt(mark)
        return False

    def _adopt(self, mark: str) -> None:
        self._mark = mark
        self._claim = None

    def _wait_for_start(self) -> None:
        began = time.monotonic()
        try:
            while starting := self._decode(self._read(STARTING_KEY)[STARTING_KEY][0]):
                if not self._is_paused and time.monotonic() - began > FIRST_WARNING_SECONDS:
                    self._is_paused = True
                    log.warning("%s is being loaded by %s, so calls are waiting", self.subject, starting.description)
                time.sleep(POLL_SECONDS)
        finally:
            self._is_paused = False

    # --- checking -----------------------------------------------------------------------------------------------------

    def confirm(self) -> None:
        """Raise StaleFence unless the store's last commit is this process's. A commit may be in flight."""
        if self._claim is None and self._own_mark() is None:
            raise self._refusal()

    def _own_mark(self) -> str | None:
        """Return the store's mark if this process has written it, and has not had a later one confirmed."""
        number = 0 if self._mark is None else layout.parse_mark(self._mark)[0]
        start = self.prefix + layout.mark_key(number, "")
        for key, _ in self._connection.call("scan", self.prefix + MARK_PREFIX, 1, start):
            mark: str = key.removeprefix(self.prefix)
            if layout.parse_mark(mark)[1] == self._me.process:
                return mark
        return None

    def _refusal(self) -> StaleFence:
        found = self._read(OWNER_KEY, STARTING_KEY)
        owner = self._decode(found[OWNER_KEY][0])
        if self._claim is not None:
            starting = self._decode(found[STARTING_KEY][0])
            if starting is not None and starting != self._me:
                owner = starting
        if owner is None:
            return StaleFence(f"{self.subject} was deleted while the actor was running. Kill it, and create it again")
        if owner == self._me:
            return StaleFence(
                f"{self.subject} lacks this actor's last save, as after the restore of a backup, so the actor answers "
                "no more calls. To load the stored state, restart it with ray.kill(actor, no_restart=False)"
            )
        if owner.actor == self._me.actor:
            # Ray runs one of the two processes. If it is this one, Ray restarts it, and retries the calls.
            log.warning("%s belongs to another process of this actor, so this one exits", self.subject)
            self._end_process()
        return self._taken_over_by(owner)

    def _taken_over_by(self, owner: Owner) -> StaleFence:
        return StaleFence(
            f"{self.subject} was taken over by {owner.description}, so this actor answers no more calls. Use that "
            "actor, or give each its own name or key="
        )

    def _read(self, *keys: str) -> dict[str, tuple[Any, int]]:
        """Return each key's value and version, which are None and 0 for an absent key."""
        found = self._connection.call("read", [self.prefix + key for key in keys]) or {}
        return {key: found.get(self.prefix + key, (None, 0)) for key in keys}

    def _encoded(self) -> str:
        return msgspec.json.encode(self._me).decode()

    def _decode(self, text: str | None) -> Owner | None:
        if text is None:
            return None
        owner = msgspec.json.decode(text, type=Owner)
        if owner.format > layout.FORMAT:
            raise WrongVersion(
                f"{self.subject} has format {owner.format}, which needs a newer version of rayraft. Upgrade it"
            )
        return owner
