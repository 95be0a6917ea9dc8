"""Settings with which a group declares a silent client dead sooner. The nodes import this module to unpickle them."""

from dataclasses import replace

from rayraft.raft.types import NodeId
from rayraft.ray.settings import Settings
from rayraft.replica import ReplicaConfig


class ShortSilence(Settings):
    def replica_config(self, node: NodeId) -> ReplicaConfig:
        return replace(super().replica_config(node), silence=15.0)
