"""Static types for ``handle.cluster`` and for the class passed to `rayraft.start`. Not used at run time."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing import Any, TypeAlias

    from ray.actor import ActorClass

    from rayraft.machine.sharding.routing_table import Table
    from rayraft.machine.typed import Instance
    from rayraft.ray.admin.cluster import Cluster
    from rayraft.util.parameters import Duration

    ClassOf: TypeAlias = type[Instance] | ActorClass[Instance]

    class ClusterOfHandle(Cluster):
        """A `Cluster` plus the `ShardedCluster` members, since sharding is known only at run time."""

        found: Any  # a `Found`, or one per shard

        @property
        def numbers(self) -> range: ...

        @property
        def groups(self) -> dict[int, Cluster]: ...

        def table(self) -> Table: ...

        def rebalance(self, *, timeout_s: Duration = ..., timeout: Duration = ...) -> int: ...
