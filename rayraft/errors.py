"""The errors of rayraft. Each message says what happened and what to do."""

from __future__ import annotations

from concurrent import futures


class RayraftError(Exception):
    """The base of all errors of this package."""


# --- the caller's side ------------------------------------------------------------------------------------------------


class CommandTimeout(RayraftError, TimeoutError):
    """There was no answer within the timeout, or the group was shut down.

    If ``outcome_known`` is True, the command has no effect. If it is False, it may take effect, once, also later. The
    message says why the nodes do not serve; if the reason is one of these errors, it is the ``__cause__``.
    """

    def __init__(self, message: str, *, outcome_known: bool = False) -> None:
        super().__init__(message)
        self.outcome_known = outcome_known


class Overloaded(RayraftError):
    """Too many calls have no answer yet, and this one found no room within its timeout. It was not sent."""


class SessionExpired(RayraftError):
    """The group has forgotten this client, so it is not known whether the command was applied.

    To send it again might apply it twice. Commands that were certainly not applied are sent again without this
    error.
    """


class CommandFailed(RayraftError):
    """The method raised something that cannot be sent to its caller, or the command was skipped."""


class QueryAborted(RayraftError):
    """A query was given up: its reply exceeds the size limit, or the node lacks the memory for it, or it crashed."""


class Unreadable(RayraftError):
    """A stored value cannot be opened here: a module or class is missing, or it is of a Ray cluster that has ended."""


class StateDiverged(RayraftError):
    """Nodes that applied the same commands have different objects.

    The message names the command if it is known. Change it, so that it depends on nothing but the object and its
    arguments. A node that differs from the majority gets the object of the others.
    """


class ClientClosed(RayraftError):
    """The handle was closed, or the group shut down, before the call had an answer."""


class StaleFence(RayraftError):
    """The call was made under a lock that somebody else has had since. It has changed nothing."""


class LockLost(RayraftError):
    """This process holds the lock no longer: its time was over, or it was taken for dead."""


class FlowStopped(RayraftError):
    """A workflow run cannot continue: its code does not match its history, or its workers keep crashing."""


class FlowTimeout(RayraftError, futures.CancelledError):
    """A workflow run was cancelled because it exceeded its timeout.

    It is no TimeoutError, which `Flow.result` raises while the run is still in progress.
    """


class StepTimeout(RayraftError, TimeoutError):
    """An attempt of a step exceeded the step's timeout."""


class NonRetryableError(RayraftError):
    """Raise this, or a subclass, in a step to fail it without further retries."""


class BadCall(RayraftError, TypeError):
    """The call is not possible: there is no such method, or the arguments cannot be pickled or are too large."""


class UpgradeFailed(RayraftError):
    """The class could not be replaced. Nothing was changed, on any node."""


class ClassNotLoadable(RayraftError):
    """A node cannot load the class of its group, because a module is missing there. The node stops."""


# --- starting and finding a group -------------------------------------------------------------------------------------


class NoSuchGroup(RayraftError):
    """No group of this name runs in this Ray cluster."""


class GroupExists(RayraftError):
    """A group of this name runs already and is another one, or could not be shut down."""


class BadConfiguration(RayraftError, ValueError):
    """An argument or a setting is not possible, or contradicts another one."""


class NotEnoughMachines(RayraftError):
    """There are fewer machines than nodes, and nodes may not share one."""


class NoQuorum(RayraftError):
    """A majority of the nodes cannot be reached, so nothing can be changed."""


class MembershipRefused(RayraftError):
    """A change of the members or of the leader is not possible, or was not made in time."""


class TooStale(RayraftError):
    """No node could be sure to have a state as new as the query asks for."""


class WrongVersion(RayraftError):
    """The program and the nodes, or two nodes, run versions of rayraft that do not work together."""


class NodeRemoved(RayraftError):
    """The node has left its group and cannot come back, neither with its number nor with its directory."""


# --- storage ----------------------------------------------------------------------------------------------------------


class StorageError(RayraftError):
    """Something is wrong with a node's data directory."""


class WrongDirectory(StorageError):
    """The data directory belongs to another group or node."""


class LostDisk(StorageError):
    """The data directory of a known node is missing or empty. The node must not vote again."""


class DirectoryInUse(StorageError):
    """Another process uses the data directory."""


class DamagedLog(StorageError):
    """Entries are missing on the disk or fail their checksum, from ``index`` on."""

    # The defaults are for pickle, which makes the error from its message and then restores the attributes.
    def __init__(self, message: str, *, directory: str = "", index: int = 0) -> None:
        super().__init__(message)
        self.directory = directory
        self.index = index


class DamagedSnapshot(StorageError):
    """A snapshot is cut short or fails its checksum."""


class DiskFailed(StorageError):
    """A write or a sync to disk failed. What was written since the last sync may be lost."""


class DiskFull(DiskFailed):
    """The disk of ``directory`` is full. The node comes back by itself when there is room."""

    def __init__(self, message: str, *, directory: str = "") -> None:
        super().__init__(message)
        self.directory = directory


class DamagedBackup(StorageError):
    """A backup is cut short, fails its checksum, or is none. Nothing was restored."""


# --- histories --------------------------------------------------------------------------------------------------------


class BadHistory(RayraftError, ValueError):
    """A history cannot be read. ``line`` counts from 1; 0 means the whole file."""

    def __init__(self, message: str, *, line: int = 0) -> None:
        super().__init__(message)
        self.line = line
