"""The handle of a hosted node, which behaves like an actor handle."""

from typing import Any, NamedTuple

from ray.actor import ActorHandle

from rayraft.raft.types import NodeId
from rayraft.ray.private import make_killable


class HostedMethod(NamedTuple):
    host: Any
    call: tuple[str, NodeId, str]

    def remote(self, *arguments: Any) -> Any:
        return self.host.call.remote(*self.call, *arguments)


class HostedNode(ActorHandle):  # type: ignore[misc]
    """A handle to one of the nodes on ``host``.

    It subclasses `ActorHandle` to support `ray.kill`, which terminates the host process and so restarts all its nodes.
    """

    def __init__(self, host: Any, group: str, node: NodeId) -> None:
        self.host, self.group, self.node = host, group, node
        make_killable(self, host)

    def __getattr__(self, method: str) -> Any:
        if method == "__ray_ready__":
            return self.host.__ray_ready__
        if method.startswith("_"):
            raise AttributeError(method)
        return HostedMethod(self.host, (self.group, self.node, method))

    def __reduce__(self) -> tuple[Any, ...]:
        return HostedNode, (self.host, self.group, self.node)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, HostedNode) and self._key == other._key

    def __hash__(self) -> int:
        return hash(self._key)

    @property
    def _key(self) -> tuple[Any, ...]:
        return self.host, self.group, self.node

    def __repr__(self) -> str:
        return f"HostedNode({self.group}:{self.node}, {self.host!r})"
