"""The exceptions that rayraft raises. Each message states what happened and what to do."""

from concurrent import futures


class RayraftError(Exception):
    """The base class of all rayraft errors."""


# --- calls ------------------------------------------------------------------------------------------------------------


class CommandTimeout(RayraftError, TimeoutError):
    """The call got no reply within its timeout, or the group was shut down.

    If ``outcome_known`` is True, the command has no effect. If it is False, the command may still take effect, at most
    once and possibly later. The message explains why the nodes are not serving. If the reason is another rayraft error,
    that error is the ``__cause__``.
    """

    def __init__(self, message: str, *, outcome_known: bool = False) -> None:
        super().__init__(message)
        self.outcome_known = outcome_known


class Overloaded(RayraftError):
    """Too many calls are in flight, or there is no room for another key, job ID or fence. The call had no effect."""


class SessionExpired(RayraftError):
    """The client's session expired, so it is unknown whether the command was applied, or else its result was dropped.

    Resending the command might apply it twice. Commands that were definitely not applied are resent automatically and
    do not raise this error. A result is dropped if its client has sent no new command for a minute, or if a replay gave
    other results, and the message then says so.
    """


class CommandFailed(RayraftError):
    """The method raised an exception that the caller cannot receive or unpickle, or the command was skipped."""


class AlreadyApplied(CommandFailed):
    """A command with this idempotency key has already run and was not repeated, but its result is no longer stored."""


class QueryAborted(RayraftError):
    """A query was aborted because its reply exceeds the size limit, the node ran out of memory, or it crashed."""


class Unreadable(RayraftError):
    """A stored value cannot be unpickled here: a module or class is missing, or its Ray cluster has shut down."""


class UnreadableException(CommandFailed, Unreadable):
    """The method raised an exception that cannot be unpickled here. The message has its type and text."""


class StateDiverged(RayraftError):
    """Nodes that applied the same commands have different states.

    The message names the command if it is known. Change that command to depend only on the object and its arguments. A
    node that differs from the majority is repaired with the majority's state.
    """


class ReplayRefused(StateDiverged):
    """Replaying the log gives other results or another state than at first, or might with the installed packages.

    The data is intact. The message names the difference, and the ``replay_check`` that accepts it.
    """


class ClientClosed(RayraftError):
    """The handle was closed, or the group was shut down, before the call got a reply."""


class StaleFence(RayraftError):
    """Another holder has acquired the call's lock, or taken over its durable actor's state. The call had no effect."""


class LockLost(RayraftError):
    """This process lost the lock because its TTL expired or the process was declared dead."""


class PartsFailed(RayraftError):
    """A `Progress` has no work left but parts that keep failing. They are kept for a retry."""


class FlowStopped(RayraftError):
    """A workflow run cannot continue: its code does not match its recorded history, or its workers keep crashing."""


class FlowTimeout(RayraftError, futures.CancelledError):
    """A workflow run was cancelled because it exceeded its timeout.

    This is not a TimeoutError, which `Flow.result` raises while the run is still in progress.
    """


class StepTimeout(RayraftError, TimeoutError):
    """An attempt of a step exceeded the step's timeout."""


class NonRetryableError(RayraftError):
    """Raise this, or a subclass, in a step to fail it without further retries."""


class BadCall(RayraftError, TypeError):
    """The call is invalid, for example because the method does not exist or the arguments cannot be pickled.

    A command also gets it if it does something that is not allowed, such as submitting Ray work. Like any other
    exception, it then leaves the command's earlier changes in place, unless the command is atomic.
    """


class UpgradeFailed(RayraftError):
    """The class could not be upgraded. Nothing was changed on any node."""


class ClassNotLoadable(RayraftError):
    """A node cannot load its group's class because a module is missing on its machine. The node stops."""


# --- starting and finding a group -------------------------------------------------------------------------------------


class NoSuchGroup(RayraftError):
    """No group with this name is running in this Ray cluster."""


class WrongGroup(NoSuchGroup):
    """The handle's group was destroyed, or another group has its name here. That other group was not affected."""


class GroupExists(RayraftError):
    """A different group with this name is already running, or the existing group could not be shut down."""


class BadConfiguration(RayraftError, ValueError):
    """An argument or setting is invalid or conflicts with another."""


class NotEnoughMachines(RayraftError):
    """There are fewer machines than nodes, and nodes are not allowed to share a machine."""


class NoQuorum(RayraftError):
    """A majority of the nodes is unreachable, so the group cannot accept changes."""


class MembershipRefused(RayraftError):
    """A membership change or leadership transfer was rejected or timed out."""


class TooStale(RayraftError):
    """No node could guarantee a state as fresh as the query requires."""


class WrongVersion(RayraftError):
    """The client and the nodes, or two nodes, run incompatible versions of rayraft."""


class NodeRemoved(RayraftError):
    """The node was removed from its group. Neither its ID nor its data directory can be reused."""


# --- gateways ---------------------------------------------------------------------------------------------------------


class GatewayError(RayraftError, ConnectionError):
    """The gateway is unreachable, or its certificate cannot be verified."""


class AccessDenied(GatewayError):
    """The gateway does not accept the token."""


# --- storage ----------------------------------------------------------------------------------------------------------


class StorageError(RayraftError):
    """The base class of errors in a node's data directory."""


class WrongDirectory(StorageError):
    """The data directory belongs to another group or node."""


class LostDisk(StorageError):
    """The data directory of a known node is missing or empty. The node must not vote again."""


class DirectoryInUse(StorageError):
    """Another process is using the data directory."""


class DamagedLog(StorageError):
    """Log entries are missing from disk or fail their checksum, starting at ``index``."""

    # Pickle needs the defaults: it constructs the error from its message and then restores the attributes.
    def __init__(self, message: str, *, directory: str = "", index: int = 0) -> None:
        super().__init__(message)
        self.directory = directory
        self.index = index


class DamagedSnapshot(StorageError):
    """A snapshot is truncated or fails its checksum."""


class DiskFailed(StorageError):
    """A disk write or sync failed. Data written since the last sync may be lost."""


class DiskFull(DiskFailed):
    """The disk that holds ``directory`` is full. The node recovers automatically once space is available."""

    def __init__(self, message: str, *, directory: str = "") -> None:
        super().__init__(message)
        self.directory = directory


class DamagedBackup(StorageError):
    """A backup is truncated, fails its checksum, or is not a backup file. Nothing was restored."""


# --- the archive ------------------------------------------------------------------------------------------------------


class ArchiveError(RayraftError):
    """The base class of errors in a group's archive."""


class ArchiveUnavailable(ArchiveError):
    """The object store is unreachable, or it rejected a request. The archive may be intact."""


class DamagedArchive(ArchiveError):
    """An object in the archive is missing or fails its checksum. The message names it."""


class WrongArchive(ArchiveError):
    """The archive belongs to another group, or it does not contain the requested point in time."""


class ArchiveInUse(ArchiveError):
    """A group in another cluster is still writing to the archive."""


class ArchiveFenced(ArchiveError):
    """Another cluster has taken over the archive, so this group is stale and rejects all calls."""


# --- histories --------------------------------------------------------------------------------------------------------


class BadHistory(RayraftError, ValueError):
    """A history file for the linearizability checker cannot be parsed.

    ``line`` is 1-based, and 0 refers to the whole file.
    """

    def __init__(self, message: str, *, line: int = 0) -> None:
        super().__init__(message)
        self.line = line
