"""The hashes of a node's whole state, in the forms that replicas, operators and tests compare."""

import hashlib
from contextlib import suppress
from typing import BinaryIO

from rayraft.machine.checks.packages import PYTHON
from rayraft.machine.checks.reachable import packages_in
from rayraft.machine.checks.replay_inputs import ReplayInputs
from rayraft.machine.hashing import load_check, tags
from rayraft.machine.hashing.columns import hash_chunk
from rayraft.machine.hashing.tags import TaggedContent, UnchangedContent
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.sessions import SessionTable
from rayraft.machine.user_code import UserCall
from rayraft.machine.wire.requests import CHUNK_RULES, LINEAR_DIGEST_RULES, SECOND_DIGEST_RULES


class StateDigests:
    """Each digest reads the whole state, so it may run wherever `StateMachine.save` may."""

    def __init__(self, machine: ObjectMachine, sessions: SessionTable, inputs: ReplayInputs) -> None:
        self._machine = machine
        self._sessions = sessions
        self._inputs = inputs
        self._has_foreign_rows = False  # whether the rows on disk were hashed under another tag
        self._reload_tag = ""  # set if loading has changed the hash of the object
        self.is_load_unchecked = False  # whether nothing has shown yet if it has

    def on_restored(self, saved_tag: str) -> None:
        self._reload_tag = ""
        self.is_load_unchecked = True
        self._has_foreign_rows = tags.has_foreign_rows(self._machine.rows, saved_tag, self._inputs.environment)

    def save_object_hash(self, stream: BinaryIO) -> None:
        """End the snapshot that was just written to ``stream`` (`rayraft.machine.hashing.load_check`)."""
        machine = self._machine
        if machine.has_user_class and load_check.may_load_differently(machine.snapshots.saved_classes):
            load_check.write_hash(stream, machine.instance.obj, self._conditions)

    def check_loading(self, stream: BinaryIO) -> None:
        """Load a copy of the object in ``stream``. If that changes its hash, change the `comparison_tag`."""
        self.is_load_unchecked = False
        try:
            copy = self._machine.snapshots.trial_load(stream)
            changed = load_check.changed_hash(stream, copy, self._conditions)
        except Exception:  # nothing shows that loading is the cause
            return
        if changed is not None:
            self._reload_tag = tags.RELOADED + changed.hex()

    def omit_unstable_classes(self) -> None:
        """Search the state for them. If there are new ones, change the `comparison_tag`."""
        with suppress(Exception):  # nothing shows that they are the cause
            self._machine.omit_unstable_classes()

    def omit_classes_of(self, tag: str) -> None:
        """Leave out what another digest has left out, so as to be comparable with its node."""
        self._machine.unstable_classes |= tags.omitted_classes(tag)

    @property
    def _conditions(self) -> str:
        return f"{self._machine.version} {tags.tag_of(self._inputs.environment)}{self._omitted_tag}"

    @property
    def _omitted_tag(self) -> str:
        return "".join(f"{tags.OMITTED}{name};" for name in sorted(self._machine.unstable_classes))

    @property
    def tag(self) -> str:
        """Names the hashing scheme and the packages. Unequal digests prove a difference only if this is equal."""
        tag = tags.tag_of(self._inputs.environment)
        if tag and self._machine.snapshots.is_corrected:
            tag += tags.CORRECTED
        return tag + tags.FOREIGN_ROWS if tag and self._has_foreign_rows else tag

    @property
    def comparison_tag(self) -> str:
        """Like `tag`, for the result of `for_comparison`."""
        if self._sessions.hashes_linearly:
            return self.tag + tags.LINEAR + self._reload_tag + self._omitted_tag
        return self.tag + tags.CHUNKED if self._sessions.rules >= CHUNK_RULES else self.tag

    def with_logged_packages(self, tag: str) -> str:
        """Return what becomes of a `comparison_tag` if the digest has the flag `HASHES_AS_LOGGED`."""
        return tag.replace(tags.tag_of(self._inputs.environment), tags.tag_of(self._inputs.logged_environment), 1)

    def for_comparison(self) -> bytes:
        """Return the hash that replicas compare, then one without the images if there are any, and a byte of flags."""
        content = self._new_stand_in()
        digest = self.with_sessions(self._logged_digest(content))
        has_images = isinstance(content, TaggedContent) and content.images.has_images
        flags = content.flags
        if self._hashes_as_logged(has_images=has_images):
            flags |= tags.HASHES_AS_LOGGED
        if not has_images:
            return digest + bytes([flags])
        if self._sessions.rules >= SECOND_DIGEST_RULES:  # a replay must reproduce at least what is outside the images
            digest += self._logged_digest(TaggedContent(self.tag, omits_images=True))
        return digest + bytes([flags | tags.HAS_IMAGES])

    def _hashes_as_logged(self, *, has_images: bool) -> bool:
        """Return whether the logged packages differ from this node's, but in none that the digest depends on."""
        own, logged = self._inputs.environment, self._inputs.logged_environment
        if own is None or logged is None or own == logged:
            return False
        changed = own.changes_since(logged.versions).keys()
        if PYTHON in changed:
            return False
        if has_images and not changed.isdisjoint(self._inputs.used_packages()):  # a hook may call any of those
            return False
        with UserCall():
            return changed.isdisjoint(packages_in(self._machine.instance.roots()))

    def for_operators(self) -> bytes:
        """Return a hash of the object alone, in a form that every member computes."""
        if self._machine.has_user_class and self._sessions.rules >= LINEAR_DIGEST_RULES:
            return self._machine.linear_digest(TaggedContent(self.tag))
        return self.of_object()

    def for_this_process(self) -> tuple[bytes, bytes]:
        """Return hashes of the object and the sessions with and without the images. They are never stored."""
        content = TaggedContent(self.tag)
        whole = self.with_sessions(self._machine.linear_digest(content))
        if not content.images.has_images:
            return whole, whole
        return whole, self.with_sessions(self._machine.linear_digest(TaggedContent(self.tag, omits_images=True)))

    def of_object(self) -> bytes:
        """Return a hash of the object alone, which a group restored from a backup shares."""
        return self._machine.digest(self._new_stand_in() if self.tag else None)

    def with_sessions(self, object_digest: bytes) -> bytes:
        return hashlib.blake2b(self._sessions.digest() + object_digest, digest_size=16).digest()

    def _logged_digest(self, content: UnchangedContent) -> bytes:
        if self._sessions.hashes_linearly and isinstance(content, TaggedContent):
            return self._machine.linear_digest(content)
        return self._machine.digest(content, hash_chunk if self._sessions.rules >= CHUNK_RULES else None)

    def _new_stand_in(self) -> UnchangedContent:
        """Return a function that chooses what one digest hashes in place of each object, and collects its flags."""
        return TaggedContent(self.tag) if self._machine.has_user_class else UnchangedContent()
