"""What a client and a gateway exchange after the handshake. Nothing here is a pickle that the gateway loads.

A call to a node is a link's frame, with the node and its group in front of the body. The reply is the node's, or empty
if the node is unreachable. A `Kind.CONTROL` frame holds one of the requests below, which the gateway answers itself.
"""

import struct
from typing import Any, Final, NamedTuple

import msgspec

from rayraft import errors
from rayraft.raft.types import NodeId

HEARTBEAT_SECONDS = 2.0
ALL_SHARDS: Final = "#*"  # after a name in `Describe`: treat the object as sharded, even if it has one shard
UNREACHABLE: Final = b""
NO_SPANS: Final = bytes(2)  # starts a traced reply from a node that reports no latency spans
_PREFIX: Final = struct.Struct("<QB")  # the node, and the length of the encoded `Target`


class Target(NamedTuple):
    """A group, and the cluster ID of its object. Every call names it, so any gateway can serve any call."""

    group: str
    cluster_id: str = ""  # empty for whichever object has the name

    def encode(self) -> bytes:
        return f"{self.cluster_id}/{self.group}".encode()

    @classmethod
    def decode(cls, data: bytes) -> Target:
        cluster_id, _, group = data.decode().partition("/")
        return cls(group, cluster_id)


def call_prefix(target: Target, node: NodeId) -> bytes:
    encoded = target.encode()
    return _PREFIX.pack(node, len(encoded)) + encoded


def split_call(body: bytes) -> tuple[bytes, NodeId, bytes]:
    """Return the encoded target, the node and the request. Raise ValueError or struct.error."""
    node, size = _PREFIX.unpack_from(body)
    if len(body) <= (end := _PREFIX.size + size):
        raise ValueError("a call without a request")
    return body[_PREFIX.size : end], node, body[end:]


class Ping(msgspec.Struct, tag=True):
    """Keeps the connection open and measures its round trip. The result is None."""


class Describe(msgspec.Struct, tag=True):
    """Asks for an object's `Description`."""

    target: Target


class ListNodes(msgspec.Struct, tag=True):
    """Asks for a group's `NodeList`. With ``refresh_after_s``, the gateway also looks the nodes up again."""

    target: Target
    refresh_after_s: float | None = None


class GetStatus(msgspec.Struct, tag=True):
    """Asks for the pickled result of ``cluster.status()``."""

    target: Target
    timeout_s: float


class EnsureWorkers(msgspec.Struct, tag=True):
    """Asks for workflow workers with the given modules and returns their pool. None restores the existing pools."""

    target: Target
    modules: str | None


ControlRequest = Ping | Describe | ListNodes | GetStatus | EnsureWorkers


class Description(msgspec.Struct):
    """What a client needs to create a handle."""

    cluster_id: str
    methods: dict[str, bool]  # whether each is a command
    sealed: dict[str, dict[int | str, bool]]
    nodes: dict[str, list[NodeId]]  # by group, in the order of the shards
    routes: bytes = b""  # pickled; empty unless the object is sharded
    table: bytes = b""  # see `rayraft.machine.sharding.routing_table`


class NodeList(msgspec.Struct):
    nodes: list[NodeId]
    round_trips: dict[NodeId, float]  # from the gateway, in seconds


class _ControlReply(msgspec.Struct):
    result: msgspec.Raw = msgspec.Raw(b"\xc0")
    error: tuple[str, str] | None = None  # the name of its class, and its message


encode_request: Final = msgspec.msgpack.encode
decode_request: Final = msgspec.msgpack.Decoder(ControlRequest).decode  # raises ValueError or RecursionError


def encode_reply(outcome: Any) -> bytes:
    if isinstance(outcome, errors.RayraftError):
        return msgspec.msgpack.encode(_ControlReply(error=(type(outcome).__name__, str(outcome))))
    return msgspec.msgpack.encode(_ControlReply(msgspec.Raw(msgspec.msgpack.encode(outcome))))


def decode_reply[T](answer: bytes | BaseException, result_type: type[T]) -> T | BaseException:
    """Return the result, or the error from the gateway or the connection."""
    if isinstance(answer, BaseException):
        return answer
    reply = msgspec.msgpack.decode(answer, type=_ControlReply)
    if reply.error is None:
        return msgspec.msgpack.decode(reply.result, type=result_type)
    error: BaseException = getattr(errors, reply.error[0], errors.RayraftError)(reply.error[1])
    return error
