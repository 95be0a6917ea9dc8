"""Connect to a running object, sharded or not."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.errors import BadConfiguration, NoSuchGroup
from rayraft.machine.marks import marked_methods
from rayraft.machine.user_class import unwrap_user_class
from rayraft.ray import cluster
from rayraft.ray.names import list_groups, shard_numbers_in
from rayraft.ray.session import is_connected
from rayraft.ray.spread.cluster import connect_sharded

if TYPE_CHECKING:
    from rayraft.machine.typed import Instance
    from rayraft.ray.typed import ClassOf


@overload
def connect(name: str, *, timeout_s: float = ..., config: ClientConfig | None = ...) -> Handle: ...
@overload
def connect(
    name: str, machine: ClassOf[Instance], *, timeout_s: float = ..., config: ClientConfig | None = ...
) -> Instance: ...
def connect(
    name: str, machine: Any = None, *, timeout_s: float = DEFAULT_TIMEOUT_S, config: ClientConfig | None = None
) -> Any:
    """Return a handle to a running object, from any driver, task, actor or notebook in the Ray cluster.

    If this process is not connected to Ray, it connects to the cluster at RAY_ADDRESS or to one on this machine. It
    never starts a Ray cluster.

    Args:
        name: The name passed to `rayraft.start`.
        machine: The object's class, used to type the handle. It is not sent to the group.
        timeout_s: The timeout for calls on the handle, in seconds.
        config: See `ClientConfig`.

    Raises NoSuchGroup, NoQuorum if no node responds, or BadConfiguration if the group has no command in common
    with ``machine``.
    """
    cls = None if machine is None else unwrap_user_class(machine)
    return check_handle_class(cls, _connect(name, timeout_s, config))


def check_handle_class(cls: type | None, handle: Handle) -> Handle:
    """Return the handle, or raise BadConfiguration if its group has no command in common with ``cls``.

    Other differences are allowed, because a client may be newer or older than its group during a deployment.
    """
    if cls is not None and handle._group.commands.isdisjoint(marked_methods(cls)):
        handle.close()
        raise BadConfiguration(
            f"{handle.name!r} does not run {cls.__name__}: its commands are "
            f"{', '.join(sorted(handle._group.commands))}. Check the name, or connect without a class"
        )
    return handle


def _connect(name: str, timeout_s: float, config: ClientConfig | None) -> Handle:
    try:
        return cluster.connect(name, timeout_s=timeout_s, config=config)
    except NoSuchGroup:
        if not is_connected() or not shard_numbers_in(list_groups(), name):
            raise
    return connect_sharded(name, config or ClientConfig(), timeout_s)
