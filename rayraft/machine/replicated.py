"""Apply the log to a state machine and its client sessions."""

import hashlib
import io
import struct
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import count, repeat
from typing import Any, BinaryIO

import msgspec

from rayraft.formats.reload_triggers import triggers_to_log
from rayraft.machine.ambient.output import silent_commands
from rayraft.machine.ambient.time_zone import use_zone
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.archive_state import ArchiveState, Attach, decode_control
from rayraft.machine.calls import as_pickled_results, encode_call, encode_tracebacks, encode_warnings, view_if_large
from rayraft.machine.checks.import_values import import_values
from rayraft.machine.checks.packages import InstalledPackages, UsedPackages
from rayraft.machine.checks.results import Checksum
from rayraft.machine.code.modules import DISK_KEYVALUE_MODULE, KEYVALUE_MODULE
from rayraft.machine.hashing.columns import hash_chunk
from rayraft.machine.hashing.tags import (
    CHUNKED,
    CORRECTED,
    FOREIGN_ROWS,
    HAS_IMAGES,
    LINEAR,
    TaggedContent,
    UnchangedContent,
    has_foreign_rows,
    tag_of,
)
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.outcomes import OutcomeRecorder
from rayraft.machine.pickling.recursion import save_to_bytes, set_recursion_headroom, with_fixed_limit
from rayraft.machine.pickling.yielding_reader import contains_bytes
from rayraft.machine.protocol import CommandTarget, MachineDescription, QueryTarget
from rayraft.machine.sessions import SessionTable
from rayraft.machine.sharding.shard import Elsewhere, encode_broadcast
from rayraft.machine.wire.fragments import Reassembly
from rayraft.machine.wire.requests import (
    ARCHIVE_SESSION,
    CHUNK_RULES,
    CLOSE_SESSION,
    NEW_SESSION,
    RECOVERY_RULES,
    SESSION_ID_BYTES,
    TIMER_SESSION,
    ReloadTriggers,
    RequestKey,
    Status,
    decode_batch,
    pack_calls,
    replace_request_commands,
    reply,
    request_header,
    request_packet,
    session_id,
)
from rayraft.raft.types import Entry, EntryKind
from rayraft.util.buffers import LARGE_BYTES, join

_OK_REPLY = reply(Status.OK)
_COMMAND_ENTRY_KIND = EntryKind.COMMAND  # an enum member lookup is slower than a global's
_LENGTH_PREFIX = struct.Struct("<Q")
_FRAGMENTS_FOLLOW = _LENGTH_PREFIX.pack(0)  # stands where the length of the session table would be


def _read_preamble(stream: BinaryIO) -> tuple[Reassembly, bytes]:
    """Read what precedes the object in a snapshot: any incomplete request, and the encoded session table."""
    fragments = Reassembly()
    prefix = stream.read(_LENGTH_PREFIX.size)
    if prefix == _FRAGMENTS_FOLLOW:
        fragments.load(stream)
        prefix = stream.read(_LENGTH_PREFIX.size)
    (sessions_size,) = _LENGTH_PREFIX.unpack(prefix)
    return fragments, stream.read(sessions_size)


class ReplicatedMachine:
    """The `StateMachine` of a user's object: applies log entries in order, and each request at most once.

    A command entry holds a batch of requests, or one *fragment* of a large request. A request is a header, which names
    its session and its number there, and a *packet*: an encoded list of calls, which ``machine`` runs.

    For a user's class, as opposed to rayraft's built-in ones, this also keeps what is needed to detect replicas that
    diverge: ``recorder`` notes which commands fail, for comparison in a replay, ``environment`` has this node's package
    versions, and ``observer`` hashes what commands do. A *digest tag* names the hashing scheme and the
    environment. Unequal digests prove a difference only if their tags are equal.
    """

    __slots__ = (
        "_commands",
        "_has_foreign_rows",
        "_inputs",
        "_is_leading",
        "_last_shown_index",
        "_package_changes",
        "_read_environment",
        "_used_packages",
        "archive",
        "environment",
        "fragments",
        "initial_state",
        "leader_versions",
        "machine",
        "observer",
        "queries",
        "recorder",
        "rows",
        "services",
        "sessions",
        "upgrade_proposed",
    )

    def __init__(self, machine: ObjectMachine, sessions: SessionTable | None = None) -> None:
        self.machine = machine
        self.services = machine.services
        self.rows = machine.rows
        self.observer = machine.observer
        self.queries: QueryTarget = machine
        self._commands: CommandTarget = machine  # replaced during `apply_through`
        self.sessions = SessionTable() if sessions is None else sessions
        self.archive = ArchiveState()
        self.fragments = Reassembly()
        self.initial_state = b""  # if set, the result of `save` from which a log without a snapshot starts
        self.upgrade_proposed = False  # set by `reject_unloadable_calls`, and cleared by the leader that proposes it
        self._has_foreign_rows = False  # whether the rows on disk were hashed under another digest tag

        # These are used only for a user's class; see `record_outcomes`.
        self.environment: InstalledPackages | None = None
        self.recorder: OutcomeRecorder | None = None
        self._is_leading: Callable[[int], bool] = lambda term: False
        self._last_shown_index = 0
        self._read_environment: Callable[[], InstalledPackages] | None = None  # set until recording starts
        self.leader_versions: tuple[int, dict[str, str]] | None = None  # a term, and its leader's package versions
        self._inputs: tuple[object, InstalledPackages] | None = None  # `inputs`, after what it was computed from
        # By package, how `inputs` differs from those versions. None until `changed_packages` computes it.
        self._package_changes: dict[str, str] | None = None

    @property
    def has_bulk_commands(self) -> bool:
        return self.machine.has_bulk_commands

    def watch_results(self, on_result: Callable[[bool], None]) -> None:
        self.machine.on_result = on_result

    def show_output(self, is_leading: Callable[[int], bool]) -> None:
        self._is_leading = is_leading

    def record_outcomes(self, read_environment: Callable[[], InstalledPackages]) -> None:
        """Set ``environment`` and ``recorder`` as soon as the class is a user's. rayraft's own use no packages."""
        self._read_environment = read_environment
        self._start_recording()

    def _start_recording(self) -> None:
        """Do what `record_outcomes` has asked for, once, if the class is a user's by now."""
        if self._read_environment is not None and self.machine.has_user_class:
            self.environment = self._read_environment()
            self._read_environment = None
            self._used_packages = UsedPackages()
            self.recorder = self.machine.recorder = OutcomeRecorder()

    @property
    def inputs(self) -> InstalledPackages | None:
        """The ``environment``, in which each of the class's `import_values` counts as one more package."""
        if self.environment is None:
            return None
        key = self.environment, self.machine.version
        if self._inputs is None or self._inputs[0] != key:
            versions = {**self.environment.versions, **import_values(self.machine.instance)}
            self._inputs = key, InstalledPackages(versions)
            self._package_changes = None
        return self._inputs[1]

    def changed_packages(self, term: int) -> str:
        """Describe the `inputs` that the class uses whose versions differ from those of the leader of ``term``.

        Return an empty string if there are none, or if that leader's versions are unknown.
        """
        inputs = self.inputs
        if inputs is None or self.leader_versions is None:
            return ""
        leader_term, versions = self.leader_versions
        if leader_term != term:
            return ""
        if self._package_changes is None:
            self._package_changes = inputs.changes_since(versions)
        if not self._package_changes:
            return ""
        assert self.environment is not None
        # A leader with another version of the class, or of rayraft, has not logged this node's values.
        logged_values = (inputs.versions.keys() - self.environment.versions.keys()) & versions.keys()
        used = self.used_packages() | logged_values
        return ", ".join(change for package, change in self._package_changes.items() if package in used)

    def used_packages(self) -> set[str]:
        assert self.environment is not None
        return self._used_packages.of(self.machine.instance.loaded_class, self.environment)

    @property
    def time(self) -> int:
        """The latest log time in ms, which is the same on every replica."""
        return self.sessions.time

    @property
    def description(self) -> MachineDescription:
        return MachineDescription(self.machine.cls, self.machine.version, self.machine.methods)

    @property
    def is_in_memory(self) -> bool:
        return not self.rows.next_table  # `RowStore.in_use`, without a call on the hot path

    def raise_fault(self) -> None:
        self.rows.raise_fault()

    def check(self) -> None:
        """Raise AssertionError if the invariants of a part of the state are violated."""
        self.sessions.check()
        self.fragments.check()
        self.services.check()
        self.rows.check()
        self.machine.instance.check()
        self.machine.mover.check()
        self.machine.attributes.check()

    def apply(self, entry: Entry) -> list[tuple[RequestKey, bytes]]:
        """Apply one entry, and return the reply to each request in it."""
        if entry.kind is not _COMMAND_ENTRY_KIND or not entry.data:  # a witness gets entries without their data
            # There are no commands to run. Index 1 occurs only in a log that does not start from a stored state, so the
            # object has yet to be created.
            if entry.index == 1:
                self.machine.construct()
            if entry.kind is EntryKind.NOOP:
                self.observer.on_noop(entry.index, entry.term)
            self.archive.record_raft_entry(entry)
            self.fragments.release_unused(entry.term)  # drops what an earlier leader left incomplete
            return []
        batch = decode_batch(entry.data)

        # Give the commands the inputs that the leader logged, so that they do the same on every node.
        self.sessions.advance_time(batch.time)
        self.sessions.rules = batch.rules
        self.sessions.hashes_linearly = APPLY_CONTEXT.hashes_linearly = batch.hashes_linearly
        APPLY_CONTEXT.time = self.sessions.time
        APPLY_CONTEXT.bootstrap_time = batch.founded
        APPLY_CONTEXT.index = entry.index
        APPLY_CONTEXT.draw_count = 0
        APPLY_CONTEXT.seed = batch.seed
        APPLY_CONTEXT.wall_time = batch.wall_time
        APPLY_CONTEXT.leader_validated_calls = batch.opened
        APPLY_CONTEXT.rules = batch.rules
        self.rows.limits_iteration = batch.limits_iteration
        self.machine.reloader.logged_triggers = batch.reload_triggers

        # Tell the archive, the replay check and the observer about the entry.
        if self.archive.attachment is not None:
            self.archive.log_bytes += len(entry.data)
            if entry.term != self.archive.command_term:  # the first command of its term
                self.archive.record_branch_point(entry)
        record = batch.execution
        if record is not None and self.recorder is not None:
            self.recorder.record = record
            if record.agreed is not None:
                self.observer.results.logged = Checksum(*record.agreed)
            if record.versions is not None:
                self.leader_versions = (entry.term, record.versions)
                self._package_changes = None
            if record.time_zone:
                self.services.time_zone = record.time_zone
                use_zone(record.time_zone)
        if self.machine.has_user_class:
            self.observer.begin_entry(entry.index, entry.term)

        requests: Any = batch.requests
        if type(requests) is not list:  # a `Fragment`, whose request is applied once it is complete
            whole_request = self.fragments.add(entry.term, requests)
            requests = [] if whole_request is None else [whole_request]
        # `map` adds no frame below the commands, whose stack depth must be the same in every version.
        positions = count()
        lazy_replies = map(self._apply_request, repeat(entry.index), positions, requests)
        if self.machine.has_user_class or batch.seed:  # an upgrade of a built-in class may run a user's migration
            APPLY_CONTEXT.on_outside = self.observer.note_outside
            with APPLY_CONTEXT.during_users_entry(self.services), self._output_context(entry):
                replies = with_fixed_limit(partial(list, lazy_replies))
        else:
            set_recursion_headroom()  # so that a deep value overflows at the same depth on every node
            replies = list(lazy_replies)
        if self.observer.is_observing or self.observer.outside_commands:
            self.observer.end_entry(entry.index, entry.term)
        if self._read_environment is not None and self.machine.has_user_class:  # the entry upgraded a built-in class
            self._start_recording()
        return replies

    def _output_context(self, entry: Entry) -> AbstractContextManager[None]:
        """Let commands print only on the leader that logged them, which also replies, and only the first time."""
        if entry.index > self._last_shown_index and self._is_leading(entry.term):
            self._last_shown_index = entry.index
            return nullcontext()
        if APPLY_CONTEXT.rules < RECOVERY_RULES:  # an older command may have stored its own log records
            return nullcontext()
        return silent_commands()

    def apply_through(self, target: CommandTarget, entry: Entry) -> list[tuple[RequestKey, bytes]]:
        """Like `apply`, but let ``target`` run the commands."""
        self._commands = target
        try:
            return self.apply(entry)
        finally:
            self._commands = self.machine

    def run_commands(self, packet: bytes) -> tuple[bytes, dict[int, str]]:
        return self.machine.apply(packet), self.machine.tracebacks

    def _apply_request(self, index: int, position: int, request: bytes) -> tuple[RequestKey, bytes]:
        """Apply the request at ``position`` in the entry at ``index``, unless it is a repeat. Return key and reply."""
        header = request_header(request)
        key: RequestKey = header[:2]  # `RequestHeader.key`, without a call on the hot path
        if header.session == NEW_SESSION:  # the header's other fields hold a nonce and a TTL
            session = session_id(nonce=header.number, index=index, position=position)
            self.sessions.open(session, ttl=header.last_reply_received)
            return key, reply(Status.OK, session.to_bytes(SESSION_ID_BYTES, "little"))
        if header.session == TIMER_SESSION:  # no client waits for the results
            self._commands.apply(request_packet(request))
            return key, _OK_REPLY
        if header.number == CLOSE_SESSION:
            was_open = self.sessions.close(header.session)
            return key, reply(Status.OK if was_open else Status.SESSION_EXPIRED)
        answer = self.sessions.reply_without_applying(header)
        if answer is not None:  # a repeat, or a request that its session cannot accept
            # The archive's pseudo-session is never opened, so its requests all arrive here, as if it had expired.
            if header.session == ARCHIVE_SESSION:
                return key, self._control_archive(request)
            return key, answer

        tracebacks: dict[int, str] = {}
        try:
            results = self._commands.apply(request_packet(request))
            if len(results) <= LARGE_BYTES:
                answer = _OK_REPLY + results
            else:
                self.machine.on_result(True)  # it is large, so the keepalive runs during the copy
                answer = join((_OK_REPLY, results))
            tracebacks = self._commands.tracebacks
        except Elsewhere:  # another shard owns the keys
            return key, self.sessions.reject_wrong_shard(header.session)
        # The entry is committed, so raising would crash every node on every restart.
        except msgspec.DecodeError as error:
            answer = reply(Status.FAILED, f"malformed request: {error}".encode())
        self.sessions.cache_reply(header, answer)

        # Warnings and tracebacks may differ between nodes, so they are added only after the reply has been cached.
        warnings = self.observer.warnings
        if warnings and answer.startswith(_OK_REPLY) and len(answer) <= LARGE_BYTES:
            return key, _OK_REPLY + as_pickled_results(results) + encode_warnings(tracebacks, warnings.values())
        if tracebacks:
            return key, answer + encode_tracebacks(tracebacks)
        return key, answer

    def _control_archive(self, request: bytes) -> bytes:
        """Apply a request that changes the `ArchiveState`, and return the reply."""
        try:
            control = decode_control(request)
        except (msgspec.DecodeError, IndexError) as error:
            return reply(Status.FAILED, f"malformed request: {error}".encode())
        if isinstance(control, Attach) and control.restored:
            # The end of the log may be lost, so no old client's request numbers can be trusted.
            self.sessions.close_all()
        self.archive.apply(control)
        self.machine.reject_calls(self.archive.fenced)
        return _OK_REPLY

    def reject_unloadable_calls(self, request: bytes) -> bytes:
        """Return the request to log. Calls that this node cannot unpickle become rejections, so all nodes agree.

        Only requests that contain `PICKLE_PREFIX` need this. It also sets ``upgrade_proposed`` if the request may hold
        a class upgrade, because later requests must wait to be checked against the new class.
        """
        if not self.upgrade_proposed:
            self.upgrade_proposed = contains_bytes(request, UPGRADE_COMMAND.encode())
        packet = request_packet(view_if_large(request))
        checked_packet = self.machine.reject_unloadable_calls(packet)
        if checked_packet is packet:  # nothing was rejected
            return request
        return replace_request_commands(request, checked_packet)

    def reload_triggers(self) -> ReloadTriggers | None:
        return triggers_to_log(self.machine.cls)

    def encode_timer_call(self, number: int) -> bytes:
        return self.machine.timer_calls.encode(number)

    def collect_garbage(self) -> None:
        self.rows.drop_unused_tables()

    def save(self, stream: BinaryIO) -> None:
        """Write a snapshot: any incomplete request, the session table, and then the object."""
        if self.fragments.received:
            stream.write(_FRAGMENTS_FOLLOW)
            self.fragments.save(stream)
        sessions = self.sessions.dump(self.archive.dump(), self.leader_versions, self.digest_tag, self.observer.dump())
        stream.write(_LENGTH_PREFIX.pack(len(sessions)))
        stream.write(sessions)
        self.machine.save(stream)

    def backup_view(self) -> Callable[[BinaryIO], None]:
        """Return a function like `save` that leaves out the sessions and the archive's state."""
        sessions = SessionTable()
        sessions.advance_time(self.time)
        sessions.rules = self.sessions.rules
        return ReplicatedMachine(self.machine, sessions).save

    def construct(self) -> None:
        self.machine.construct()

    def discard_state(self) -> None:
        self.machine.instance.discard_state()

    def restore(self, stream: BinaryIO) -> None:
        """Replace the whole state with a snapshot that `save` wrote."""
        self.fragments, encoded_sessions = _read_preamble(stream)
        saved = self.sessions.load(encoded_sessions)
        self.archive = ArchiveState.load(saved.archive)
        self.leader_versions = saved.environment
        self._package_changes = None
        APPLY_CONTEXT.time = self.sessions.time
        self.machine.restore(stream)
        self.observer.load(saved.observer)
        self._start_recording()  # the class may now be a user's; this sets the ``environment`` for the next line
        self._has_foreign_rows = has_foreign_rows(self.rows, saved.digest_tag, self.environment)
        if self.environment is not None:  # the process is a node's own
            use_zone(self.services.time_zone)
        self.machine.reject_calls(self.archive.fenced)

    def reload_object(self, stream: BinaryIO) -> None:
        _read_preamble(stream)
        self.machine.restore(stream)
        self.machine.reject_calls(self.archive.fenced)

    def state_roots(self) -> list[Any]:
        instance = self.machine.instance
        return [instance.obj, *instance.changed_variables().values()]

    def start_over(self) -> None:
        self.machine.instance.is_blank = True
        self.observer.load(b"")
        self.restore(io.BytesIO(self.initial_state or save_to_bytes(ReplicatedMachine(self.machine).save)))

    def trial_load(self, stream: BinaryIO) -> None:
        _read_preamble(stream)
        self.machine.snapshots.trial_load(stream)

    def encode_scan_query(self, prefix: str, *, exact: bool) -> bytes:
        """Return a packet that calls the object's ``scan`` query, or empty bytes if it has none.

        With ``exact``, only the key equal to ``prefix`` is needed. In a `KeyValue` that key comes first.
        """
        methods = self.machine.methods  # name -> whether it is a command
        if "scan" not in methods or methods["scan"]:
            return b""
        is_sorted = self.machine.cls.__module__ in (KEYVALUE_MODULE, DISK_KEYVALUE_MODULE)
        if exact and is_sorted:
            limit = 1
            call = encode_call("scan", (prefix, limit), {})
        else:
            call = encode_call("scan", (prefix,), {})
        # A scan has no key to route by, so it is wrapped like a call to all shards, as of the latest move of keys.
        return pack_calls([encode_broadcast(call, self.services.shard.last_move)])

    @property
    def digest_tag(self) -> str:
        tag = tag_of(self.environment)
        if tag and self.machine.snapshots.is_corrected:
            tag += CORRECTED
        return tag + FOREIGN_ROWS if tag and self._has_foreign_rows else tag

    @property
    def comparison_tag(self) -> str:
        if self.sessions.hashes_linearly:
            return self.digest_tag + LINEAR
        return self.digest_tag + CHUNKED if self.sessions.rules >= CHUNK_RULES else self.digest_tag

    def object_digest(self) -> bytes:
        if self.digest_tag:
            return self.machine.digest(self._new_stand_in())
        return self.machine.digest()

    def tagged_digest(self) -> bytes:
        """Return the digest that replicas compare, followed by one byte of flags (`rayraft.machine.hashing.tags`)."""
        content = self._new_stand_in()
        digest = self._with_sessions(self._logged_digest(content))
        if not (isinstance(content, TaggedContent) and content.images.has_images):
            return digest + bytes([content.flags])
        if self.sessions.rules >= RECOVERY_RULES:  # a replay must reproduce at least what is outside the images
            digest += self._logged_digest(TaggedContent(self.digest_tag, omits_images=True))
        return digest + bytes([content.flags | HAS_IMAGES])

    def _logged_digest(self, content: UnchangedContent) -> bytes:
        if self.sessions.hashes_linearly and isinstance(content, TaggedContent):
            return self.machine.linear_digest(content)
        return self.machine.digest(content, hash_chunk if self.sessions.rules >= CHUNK_RULES else None)

    def reported_digest(self) -> bytes:
        """Return the hash of the object that operators compare, in a form that every member computes."""
        if self.machine.has_user_class and self.sessions.rules >= RECOVERY_RULES:
            return self.machine.linear_digest(TaggedContent(self.digest_tag))
        return self.object_digest()

    def local_digests(self) -> tuple[bytes, bytes]:
        """Return hashes of the state and the sessions with and without the images. They are never stored."""
        content = TaggedContent(self.digest_tag)
        whole = self._with_sessions(self.machine.linear_digest(content))
        outside = TaggedContent(self.digest_tag, omits_images=True)
        return whole, self._with_sessions(self.machine.linear_digest(outside)) if content.images.has_images else whole

    def _new_stand_in(self) -> UnchangedContent:
        """Return a function that chooses what one digest hashes in place of each object, and collects its flags."""
        return TaggedContent(self.digest_tag) if self.machine.has_user_class else UnchangedContent()

    def digest(self) -> bytes:
        """Return a hash of the state and the sessions, both of which are replicated."""
        return self._with_sessions(self.object_digest())

    def _with_sessions(self, object_digest: bytes) -> bytes:
        return hashlib.blake2b(self.sessions.digest() + object_digest, digest_size=16).digest()
