"""The public classes whose static types refer to `Cluster`. At run time, each name is the class that it extends.

A handle's ``cluster`` is a `Cluster`, which is built on handles. Declaring that here, above both, keeps the imports
running one way.

Python has no intersection types, so a handle cannot be declared as both the user's class and a `Handle`. A class gets
the members of a handle by inheriting from `Replicated`, which is empty at run time.
"""

from typing import TYPE_CHECKING, Any

__all__ = ["Coordinator", "DiskKeyValue", "Handle", "KeyValue", "Replicated", "Result"]

if TYPE_CHECKING:
    from functools import cached_property

    from rayraft.client import handle
    from rayraft.machine import keyvalue, keyvalue_disk
    from rayraft.machine.coordination import coordinator
    from rayraft.machine.sharding.routing_table import Table
    from rayraft.machine.typed import BoundCall, Result
    from rayraft.ray.admin.cluster import Cluster
    from rayraft.util.parameters import Duration

    class ClusterOfHandle(Cluster):
        """A `Cluster` plus the `ShardedCluster` members, since sharding is known only at run time."""

        found: Any  # a `Found`, or one per shard

        @property
        def numbers(self) -> range: ...

        @property
        def groups(self) -> dict[int, Cluster]: ...

        def table(self) -> Table: ...

        def rebalance(self, *, timeout: Duration = ...) -> int: ...

    class Handle(handle.Handle):
        """A connection to a replicated object. Its attributes are the object's commands and queries."""

        @cached_property
        def cluster(self) -> ClusterOfHandle:
            """The group's `Cluster`, for managing its nodes with ``status()``, ``shutdown()`` and more."""

        def __getattr__(self, name: str) -> BoundCall[..., Any]: ...  # type: ignore[override]

    class Replicated(Handle):
        """An optional base class that tells type checkers that your object's handle is also a `Handle`."""

        __getattr__: None  # type: ignore[assignment, misc]  # an unknown attribute is an error
        name: str  # writable, because the user's object may have its own

        def __init__(self) -> None: ...

    class KeyValue(keyvalue.KeyValue, Replicated):
        """A map from strings to picklable values."""

    class DiskKeyValue(keyvalue_disk.DiskKeyValue, KeyValue):
        """A `KeyValue` that keeps its data on disk."""

    class Coordinator(coordinator.Coordinator, Replicated):
        """Hosts named locks, queues and other primitives in one group."""

else:
    from rayraft.client.handle import Handle
    from rayraft.client.results import Result
    from rayraft.machine.coordination.coordinator import Coordinator
    from rayraft.machine.keyvalue import KeyValue
    from rayraft.machine.keyvalue_disk import DiskKeyValue
    from rayraft.machine.typed import Replicated
