"""The interface between a node and its replicated state. `ReplicatedMachine` implements it."""

from collections.abc import Callable
from typing import Any, BinaryIO, NamedTuple, Protocol

from rayraft.machine.api.services import Services
from rayraft.machine.archive_state import ArchiveState
from rayraft.machine.checks.observer import CommandObserver
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.checks.query_check import QueryCheck
from rayraft.machine.guarded_calls import GuardedCalls
from rayraft.machine.outcomes import OutcomeRecorder
from rayraft.machine.sessions import SessionTable
from rayraft.machine.user_code import UserCall
from rayraft.machine.wire.fragments import Reassembly
from rayraft.machine.wire.large_results import ResultSizeBudget
from rayraft.machine.wire.requests import ReloadTriggers, RequestKey
from rayraft.raft.types import Entry


class MachineDescription(NamedTuple):
    """The current class of the replicated object."""

    cls: type
    version: int  # the number of upgrades that led to it
    methods: dict[str, bool]  # whether each marked method is a command


class CommandTarget(Protocol):
    """Runs the commands of a request that its session has admitted."""

    tracebacks: dict[int, str]  # by call index in the last packet

    def apply(self, packet: bytes) -> bytes: ...


class QueryTarget(Protocol):
    """Runs queries. It is a separate object, so that a read needs no forwarding call."""

    tracebacks: dict[int, str]  # by call index in the last packet
    slow_query: UserCall | None  # the last query that ran beside the event loop; saving and hashing wait for it
    query_clock: Callable[[], int] | None  # the current log time in ms, for `rayraft.now`
    query_check: QueryCheck
    has_user_class: bool  # False for rayraft's own classes, such as `KeyValue`
    guarded_calls: GuardedCalls

    def query(self, packet: bytes, budget: ResultSizeBudget | None = None, is_for_watch: bool = False) -> bytes:
        """Return the encoded results. Raise QueryWrites if the calls must run as commands, except for a watch."""

    def query_results(
        self, packet: bytes, budget: ResultSizeBudget | None = None, is_for_watch: bool = False
    ) -> list[Any]:
        """Return the unencoded results. With a ``budget``, the calls after it is exhausted do not run."""

    def decode_packet_calls(self, packet: bytes) -> list[Any]:
        """Return the calls in a packet. Raise `Elsewhere` if another shard owns any of their keys."""


class StateMachine(Protocol):
    """The replicated state of one node, in memory or on disk.

    1. The object, ``sessions``, ``services`` and ``archive`` are all at the last applied entry.
    2. A fault of this node's disk raises a StorageError. It never becomes the result of a call.
    """

    sessions: SessionTable
    services: Services
    archive: ArchiveState
    fragments: Reassembly
    queries: QueryTarget
    observer: CommandObserver
    upgrade_proposed: bool  # set by `reject_unloadable_calls` when it sees a class upgrade
    # Both are None unless a node process runs a user's class.
    environment: InstalledPackages | None
    recorder: OutcomeRecorder | None
    leader_versions: tuple[int, dict[str, str]] | None  # the term and packages of the last leader that logged them

    @property
    def time(self) -> int:
        """The latest log time in ms, which is the same on every replica."""

    @property
    def inputs(self) -> InstalledPackages | None:
        """The ``environment``, and the values that the class's modules computed when they were imported."""

    @property
    def has_bulk_commands(self) -> bool:
        """Whether a small command may do work for every item of the state, and is known to terminate."""

    @property
    def description(self) -> MachineDescription: ...

    @property
    def is_in_memory(self) -> bool:
        """Whether all of the state is in memory. Otherwise a forked child can save and hash it, but not query it."""

    def show_output(self, is_leading: Callable[[int], bool]) -> None:
        """Let commands print and log only if this node is still leading in the term of their entry."""
        ...

    def watch_results(self, on_result: Callable[[bool], None]) -> None:
        """Call ``on_result`` in `apply` before copying a result that may be large, with whether it is known to be."""

    def changed_packages(self, term: int) -> str:
        """List the packages of the class that are known to differ from those of the leader of ``term``."""

    def used_packages(self) -> set[str]:
        """Return the packages that the class is known to use. Call this only if there is an ``environment``."""

    def raise_fault(self) -> None:
        """Raise the StorageError that a call has met, even if it ran on another thread."""

    def check(self) -> None:
        """Raise AssertionError if the invariants of a part are violated. Call this between entries."""

    # --- commands -----------------------------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> list[tuple[RequestKey, bytes]]:
        """Apply one entry, and return the reply to each request in it."""

    def apply_through(self, target: CommandTarget, entry: Entry) -> list[tuple[RequestKey, bytes]]:
        """Like `apply`, but pass the commands to ``target``, which runs those it chooses with `run_commands`."""

    def run_commands(self, packet: bytes) -> tuple[bytes, dict[int, str]]:
        """Run commands without a session, and return the encoded results and the tracebacks."""

    def reject_unloadable_calls(self, request: bytes) -> bytes:
        """Return the request to log, with a rejection in place of each call that this node cannot unpickle."""

    def reload_triggers(self) -> ReloadTriggers | None:
        """Return what a leader logs with each entry during a reshard, or None if the class needs nothing."""

    def encode_timer_call(self, number: int) -> bytes:
        """Return the command that fires timer ``number``."""

    def encode_scan_query(self, prefix: str, *, exact: bool) -> bytes:
        """Return a packet that calls the object's ``scan`` query, or empty bytes if it has none."""

    # --- snapshots and digests ----------------------------------------------------------------------------------------

    def collect_garbage(self) -> None:
        """Delete the data on disk that the object no longer refers to."""

    def save(self, stream: BinaryIO) -> None:
        """Write the state, except for the part that a checkpoint of the disk covers."""

    def backup_view(self) -> Callable[[BinaryIO], None]:
        """Return a function like `save` that leaves out the sessions and the archive, which belong to this group."""

    def discard_state(self) -> None:
        """Free the object's memory. `restore` must follow."""

    def restore(self, stream: BinaryIO) -> None:
        """Replace the state with the result of `save`. The disk must already be at the same entry."""

    def reload_object(self, stream: BinaryIO) -> None:
        """Like `restore`, for a snapshot of the current state. The sessions and the checksums stay in place."""

    def state_roots(self) -> list[Any]:
        """Return the user's object, and the class attributes and globals that are saved with it."""

    def start_over(self) -> None:
        """Go back to before the first entry of a log that has no snapshot. The disk must already be empty."""

    def trial_load(self, stream: BinaryIO) -> None:
        """Load a copy of the state from what `save` has just written, and discard it. Raise if that fails."""

    def digest(self) -> bytes:
        """Return a hash of the object and the sessions."""

    @property
    def digest_tag(self) -> str:
        """Unequal digests prove a difference only if their tags are equal (`rayraft.machine.hashing.tags`)."""

    @property
    def comparison_tag(self) -> str:
        """The same for `tagged_digest`."""

    def tagged_digest(self) -> bytes:
        """Return a hash like `digest`, then one without the images if there are any, and a byte of flags."""

    def reported_digest(self) -> bytes:
        """Return the hash of the object that operators compare."""

    def local_digests(self) -> tuple[bytes, bytes]:
        """Return hashes with and without the images, for comparisons within one process."""

    def object_digest(self) -> bytes:
        """Return a hash of the object alone, which a group restored from a backup shares."""
