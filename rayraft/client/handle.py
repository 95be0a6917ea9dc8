"""The handle: a proxy that exposes the methods of the user's class and calls the replicated object.

- ``access`` provides the `Client`, which sends the calls. It replaces the client after a fork or a restart.
- ``sealed`` lists the arguments that nodes keep pickled. A sealed `Packet` is unrelated: it takes no more calls.
- A *fence* is ``"<lock name>:<token>"``, or empty. A ``key`` setting is an idempotency key.
- A group may be sharded while a handle is in use. It then refuses calls with `Elsewhere`, and its client has *lost
  keys*. The client's ``redirect`` provides a sharded handle, which takes over the calls. Only the client for the
  default durability, ``QUORUM``, has a redirect, and the client of a single shard has none.
- A *waiting* method has a guard (``when=``), and its call waits until the guard lets it run.
"""

import itertools
import sys
import time
import weakref
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, Self, cast
from uuid import UUID

from rayraft.client import task_key_uses
from rayraft.client.appearance import LOOK_TIMEOUT_S, Documented, DocumentedMethod, class_help, summarize
from rayraft.client.client import WRONG_SHARD_MESSAGE, Client
from rayraft.client.config import ClientConfig, check_timeout
from rayraft.client.durability import ARCHIVE, QUORUM, check_durability
from rayraft.client.guarded.call import WaitingCall, WaitingResult
from rayraft.client.guarded.cancellation import raise_postponed_cancellation
from rayraft.client.guarded.room import room_of
from rayraft.client.hints import batch_command, cannot_set_attribute_error, not_a_container_error, reject_await
from rayraft.client.idempotency import IdempotencyKey, check_not_chunked
from rayraft.client.interception import caller_interceptor, current_interceptor, workflow_scope
from rayraft.client.method_names import AmbiguousMethod, other_methods, serve_special_methods
from rayraft.client.other_python import OtherPython
from rayraft.client.process.identity import this_process
from rayraft.client.process.provider import DEFAULT_TIMEOUT_S as DEFAULT_TIMEOUT_S
from rayraft.client.process.provider import ClientProvider as ClientProvider
from rayraft.client.reads import LINEARIZABLE, LOOKUP_READS, Reads
from rayraft.client.redirect import HandleSettings, reject_call, splittable
from rayraft.client.requests.backlog import check_batch_size, check_call_size
from rayraft.client.requests.writers import EnclosableQuery, UnheldQuery
from rayraft.client.results import Packet, Result
from rayraft.client.trace import CommandTrace, Trace, TraceCallback, trace_callback
from rayraft.errors import BadCall, BadConfiguration, RayraftError
from rayraft.machine.ambient.submissions import refuse_call_to_group
from rayraft.machine.api.decorators import PRIVATE_METHODS, is_private, marked_methods
from rayraft.machine.api.guards import WAITING_METHODS_KEY
from rayraft.machine.calls import encode_call, encode_fenced
from rayraft.machine.description import DESCRIBE_CLASS
from rayraft.machine.pickling.arguments import SealedArguments, SizeCheck
from rayraft.machine.sharding.routes import MODIFY_COMMAND, PEEK_QUERY
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY, Elsewhere, encode_broadcast
from rayraft.machine.streamed_queries import STREAMED_METHODS
from rayraft.util.main_module import rename_script
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds
from rayraft.util.tracebacks import hide_library_frames

if TYPE_CHECKING:
    from rayraft.machine import typed

_OWNING_COMMANDS = frozenset({"compare_and_swap", "put", "put_if"})
_STORE_COMMANDS = frozenset({"commit", "follow", "put_if"})  # identify a `KeyValue`, or a subclass


class Group(Protocol):
    """The group metadata that a handle needs."""

    @property
    def name(self) -> str: ...

    @property
    def commands(self) -> frozenset[str]: ...

    @property
    def queries(self) -> frozenset[str]: ...

    @property
    def sealed(self) -> SealedArguments: ...

    def operator(self) -> Any:
        """Return the object that operators use to manage the group (`rayraft.ray.admin.cluster.Cluster`)."""
        ...

    def passed(self, config: ClientConfig) -> SerializedGroup:
        """Return a picklable form of the group for a handle in another process."""
        ...


class SerializedGroup(Group, Protocol):
    """A group that was sent to another process. There, only `ClientProvider.client` may contact the group or Ray."""

    def access(self) -> ClientProvider: ...


class Handle(Documented):
    """A proxy for a replicated object. Its methods are the commands and queries of your class.

    ``handle.method(...)`` blocks and returns the result. ``handle.method.remote(...)`` returns a `Result` without
    waiting. Both raise BadCall if an argument cannot be sent, Overloaded if too many calls are pending, and
    ClientClosed if the handle was closed. A blocking call also raises the same exceptions as `Result.result`.

    `rayraft.start` and `rayraft.connect` return a handle. It is thread-safe, and you can pass it to Ray tasks and
    actors. It keeps working if the group is sharded.
    """

    _single_shard = False

    def __init__(
        self,
        access: ClientProvider,
        group: Group,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        reads: Reads = LINEARIZABLE,
        fence: str = "",
        trace: TraceCallback | None = None,
        chunked: bool = False,
        key: IdempotencyKey | None = None,
    ) -> None:
        rename_script()
        self._access = access
        self._group = group
        self._timeout_s = timeout_s
        self._reads = reads
        self._fence = fence
        self._trace = trace
        self._chunked = chunked
        self._key = key
        self._resolve_shared_names()

    def _resolve_shared_names(self) -> None:
        """Keep a call that is meant for the user's class from running the handle's method of the same name."""
        serve_special_methods(self, self._group)
        for name in other_methods(self._group) & {"batch", "close"}:
            vars(self)[name] = AmbiguousMethod(name)

    def _check_options_call(self, *settings: object) -> None:
        """Raise BadCall if a call of `options` has no setting, and so may be meant for the class's method."""
        if "options" in other_methods(self._group) and all(each is None for each in settings):
            AmbiguousMethod("options")()

    def _arguments(self) -> HandleSettings:
        """Return the arguments from which an equivalent handle can be built."""
        return HandleSettings(
            self._access, self._group, self._timeout_s, self._reads, self._fence, self._trace, self._chunked, self._key
        )

    @property
    def name(self) -> str:
        """The name of the group."""
        return self._group.name

    @cached_property
    def cluster(self) -> Any:  # `rayraft.ray.typed_handles` declares its type
        """The group's `Cluster`, for managing its nodes with ``status()``, ``shutdown()`` and more."""
        return self._group.operator()

    @normalize_arguments
    def options(
        self,
        *,
        timeout: Duration | None = None,
        read: str | None = None,
        max_staleness_s: Duration | None = None,
        fence: Any = None,
        trace: bool | Callable[[Trace], Any] | None = None,
        durability: str | None = None,
        chunked: bool | None = None,
        idempotency_key: str | bytes | int | UUID | None = None,
    ) -> Self:
        """Return a handle for the same object with different settings. Omitted settings are unchanged.

        ``read`` selects the consistency of queries:

        - ``"linearizable"`` (the default): the latest state. The leader first confirms its leadership with a majority.
        - ``"lease"``: the latest state. The leader skips that check while its lease is valid. Without
          `Settings.max_clock_drift`, a query raises BadConfiguration.
        - ``"follower"``: the latest state, read from any node, which takes load off the leader.
        - ``"stale"``: state at most ``max_staleness_s`` seconds old, read from any node. No majority is required. A
          query raises TooStale if no node can guarantee that bound.

        ``durability`` selects when a call gets its reply:

        - ``"quorum"`` (the default): once a majority of the nodes has the command on disk.
        - ``"archive"``: once the group's archive also contains everything that the reply reflects, so the effect
          survives the loss of the whole cluster. This also applies to queries and watches, and to the locks, queues
          and workflows that use the handle. Calls raise BadConfiguration if the group has no archive. To keep its
          order, a caller that switches levels blocks until its earlier ``.remote`` calls have replies.

        Args:
            timeout: The timeout for each call, in seconds.
            read: One of the modes above.
            max_staleness_s: The maximum age of the state, in seconds. Implies ``"stale"`` if ``read`` is omitted.
                The limit excludes the call's duration.
            fence: A lock that this process holds (`Held`), or its ``fence`` string. If a later holder of the lock has
                already called this object, each command raises StaleFence and has no effect.
            trace: True prints a latency breakdown for each command. A function receives the breakdown as a `Trace`, on
                any thread. Queries are not traced, and tracing does not carry over when the handle is passed to another
                process.
            durability: One of the levels above. ``"archive"`` requires linearizable or lease reads.
            chunked: For a sharded object, split a command whose keys are in several shards. Each shard applies its part
                independently, so the command is not atomic. It has no effect until the object is sharded.
            idempotency_key: Identifies one command, so that it is safe to send again from any process. If the group
                has seen the key, it returns the first outcome, or raises BadCall if that was another call. In a batch,
                the key and a position identify each command. A key lasts for at least an hour. Reads ignore the key.
                In a Ray task, use `rayraft.task_key`.

        Raises:
            BadConfiguration: A value is invalid, or ``read`` conflicts with ``max_staleness_s`` or ``durability``, or
                ``idempotency_key`` is combined with ``chunked``.
        """
        self._check_options_call(timeout, read, max_staleness_s, fence, trace, durability, chunked, idempotency_key)
        timeout = self._timeout_s if timeout is None else to_seconds(timeout)
        check_timeout(timeout)

        if read is None and max_staleness_s is not None:
            read = "stale"
        reads = self._reads if read is None else Reads.of(read, to_seconds(max_staleness_s))
        fence = self._fence if fence is None else _fence_string(fence)
        on_trace = self._trace if trace is None else trace_callback(trace)

        access = self._access
        if durability is None and access.durability != QUORUM:
            durability = access.durability  # unchanged, but it may conflict with the new read mode
        if durability is not None:
            check_durability(durability, reads)
            access = access.with_durability(durability)

        if chunked is None:
            chunked = self._chunked
        key = self._key if idempotency_key is None else IdempotencyKey.of(idempotency_key)
        check_not_chunked(key, chunked)
        if key is not None and idempotency_key is not None:
            task_key_uses.check_use(self.name, key.text)
        return type(self)(access, self._group, timeout, reads, fence, on_trace, chunked, key)

    def _shards(self) -> list[Handle]:
        """Return a handle for each group that stores a part of the object."""
        sharded = self._arguments().redirected()
        if sharded is None:
            return [self]
        return sharded._shards()

    def _handle_for_topic(self, topic: str, *, exact: bool, again: bool = False) -> Handle:
        """Return the handle for the group that publishes changes to a key or key prefix.

        ``exact`` means that ``topic`` is a whole key. It matters only for a sharded object.
        ``again`` means that the previously returned group does not own the topic, or no longer does.
        """
        if not again:
            return self
        settings = self._arguments()
        client = settings.client()
        if client.redirect is None:
            raise BadCall(WRONG_SHARD_MESSAGE)
        sharded = client.redirect.handle(client, settings)
        return sharded._handle_for_topic(topic, exact=exact, again=True)

    def batch(self, *, return_exceptions: bool = False) -> Batch:
        """Return a `Batch`, which collects commands in a ``with`` block and sends them together on exit.

        The block raises the first exception of its commands. With ``return_exceptions=True``, it raises none of them,
        and `Batch.results` has each exception in place of a return value.

        If your class has a method ``batch``, ``handle.batch()`` raises BadCall. Write ``rayraft.Handle.batch(handle)``.
        """
        workflow = caller_interceptor()
        if workflow:
            return workflow.batch(self, return_exceptions)  # type: ignore[no-any-return]
        return self._batch(return_exceptions)

    def _batch(self, return_exceptions: bool) -> Batch:
        settings = self._arguments()
        sharded = settings.redirected()
        if sharded is not None:
            return sharded._batch(return_exceptions)
        return Batch(settings, return_exceptions)

    def close(self) -> None:
        """Disconnect from the group, which keeps running. Pending and later calls raise ClientClosed.

        Calling this is optional. An unreferenced handle closes itself once its calls have completed, or have timed out
        with no caller waiting.

        Handles passed to this process, for example as task arguments, share a connection. Closing one of them only
        rejects later calls through that handle, and those that wait for a guard.

        If your class has a method ``close``, ``handle.close()`` raises BadCall. Write ``rayraft.Handle.close(handle)``
        to disconnect, and use `get_method` to call yours.
        """
        self._close()

    def _close(self) -> None:
        self._access.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._close()

    def __getattr__(self, name: str) -> Method:
        if is_private(name):
            raise AttributeError(name)
        method = self._method(name)
        self.__dict__[name] = method  # cached, so later lookups skip `__getattr__`
        return method

    def _method(self, name: str) -> Method:
        """Return the object that calls the command or query ``name``. Raise AttributeError if there is none."""
        is_command = _is_command(self._group, name)
        if is_waiting(self._group, name):
            return WaitingMethod(self, name, is_command=is_command)
        if is_command and self._trace is not None:
            return TracedCommand(self, name, self._trace)
        return Method(self, name, is_command=is_command)

    if not TYPE_CHECKING:  # so that type checkers report these mistakes, too

        def __setattr__(self, name: str, value: Any) -> None:
            if not (name.startswith("_") or callable(value)):  # tests may replace a method with a stub
                raise cannot_set_attribute_error(self.name, name)
            super().__setattr__(name, value)

        def __getitem__(self, _: Any) -> NoReturn:
            """Reject ``handle[key]`` and iteration, which Python also implements through this method."""
            raise not_a_container_error(self.name, self._group.queries)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *self._group.commands, *self._group.queries})

    def _describe(self) -> Any:
        """Ask the nodes for the signatures and docstrings of their class."""
        first = self._shards()[0]
        asker = Handle(first._access, first._group, LOOK_TIMEOUT_S)
        return Method(asker, DESCRIBE_CLASS, is_command=False)()

    def _help(self) -> str:
        return class_help(*self._describe())

    def _summary(self) -> str:
        summary: str = getattr(self._group, "summary", "")  # a sandbox has no nodes to ask
        return summary or self.cluster.status(LOOK_TIMEOUT_S / 2)._summary()

    def __str__(self) -> str:
        return f"<rayraft handle of {self.name!r}>"

    def __repr__(self) -> str:
        return f"<rayraft handle of {self.name!r}{summarize(self._access, self._summary)}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the handle as a call to `_rebuild`. Trailing defaults are omitted, as in stored handles."""
        optional: tuple[Any, ...]
        if self._key is not None:
            optional = (self._fence, self._access.durability, tuple(self._key))
        elif self._access.durability != QUORUM:
            optional = (self._fence, self._access.durability)
        elif self._fence:
            optional = (self._fence,)
        else:
            optional = ()
        group = self._group.passed(self._access.config)
        arguments = (group, self._timeout_s, self._reads, *optional)
        if self._chunked:
            state = {"_chunked": True}  # pickle sets these attributes on the rebuilt handle
            return _rebuild, arguments, state
        return _rebuild, arguments


class PartHandle(Handle):
    """A handle for one shard of a sharded object. Its queries see only that shard's keys."""

    _single_shard = True


def _rebuild(
    group: SerializedGroup,
    timeout_s: float,
    reads: Reads,
    fence: str = "",
    durability: str = QUORUM,
    key: tuple[int, str] | None = None,
) -> Handle:
    """Recreate a pickled handle in this process (`Handle.__reduce__`)."""
    access = group.access().with_durability(durability)
    idempotency_key = None if key is None else IdempotencyKey(*key)
    return Handle(access, group, timeout_s, reads, fence, key=idempotency_key)


# A handle's public names belong to the user's class, so other modules inspect it with these functions.


def group_of(handle: Handle) -> Group:
    return handle._group


def supports(handle: Handle, name: str) -> bool:
    """Return whether the group had this command when the handle was made."""
    return name in handle._group.commands


def supports_query(handle: Handle, name: str) -> bool:
    """Like `supports`, for a query. A command of that name does not count, because calling it changes the state."""
    return name in handle._group.queries


def add_methods(handle: Handle, is_command_by_name: Mapping[str, bool]) -> None:
    """Let a handle call methods that its group has gained since the handle was made."""
    handle._group = cast(Group, _UpgradedGroup(handle._group, is_command_by_name))


class _UpgradedGroup:
    """The metadata of a group, with further methods."""

    def __init__(self, group: Group, is_command_by_name: Mapping[str, bool]) -> None:
        self._group = group
        self.commands = group.commands | {name for name, is_command in is_command_by_name.items() if is_command}
        self.queries = group.queries | (is_command_by_name.keys() - self.commands)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)


def timeout_of(handle: Handle) -> float:
    """Return the timeout of each call, in seconds."""
    return handle._timeout_s


def key_of(handle: Handle) -> IdempotencyKey | None:
    return handle._key


def keyed(handle: Handle, key: IdempotencyKey) -> Handle:
    """Return a handle with one of rayraft's own keys, unless it has the user's or splits its commands."""
    if handle._key is not None or handle._chunked:
        return handle
    return handle.options(idempotency_key=cast(str, key))


def with_default_options(handle: Handle) -> Handle:
    """Return a handle for the same group that keeps only the timeout."""
    return Handle(handle._access, handle._group, handle._timeout_s)


def provider_of(handle: Handle | Method | Batch) -> ClientProvider:
    """Return the provider of the client, without connecting. Raise BadCall for a sharded handle, which has several."""
    return handle._access


def client_of(handle: Handle | Batch, timeout_s: float | None = None) -> Client:
    """Return the client, connecting first if necessary. ``timeout_s`` defaults to the handle's timeout."""
    if timeout_s is None:
        timeout_s = handle._timeout_s
    client, _ = handle._access.client(timeout_s)
    return client


def other_python_of(handle: Handle) -> OtherPython | None:
    """Return the Python version of the group's cluster, or None if it is the same as this process's."""
    return client_of(handle).other_python


def waits_for_archive(handle: Handle) -> bool:
    """Return whether the handle has ``durability="archive"``."""
    return handle._access.durability == ARCHIVE


def with_new_client(handle: Handle) -> Handle:
    """Return a handle with the same settings, to replace one whose client was drained."""
    settings = handle._arguments()._replace(access=handle._access.with_new_client())
    return Handle(*settings)


def check_handle_class(cls: type | None, handle: Handle) -> Handle:
    """Return the handle, or raise BadConfiguration if its group has no command in common with ``cls``.

    Other differences are allowed, because a client may be newer or older than its group during a deployment.
    """
    if cls is not None and handle._group.commands.isdisjoint(marked_methods(cls)):
        Handle.close(handle)
        raise BadConfiguration(
            f"{handle.name!r} does not run {cls.__name__}: its commands are "
            f"{', '.join(sorted(handle._group.commands))}. Check the name, or connect without a class"
        )
    return handle


def is_same_group(first: Handle, second: Handle) -> bool:
    """Return whether two handles call the same group. Through a gateway, a name may belong to another cluster."""
    return first.name == second.name and _remote_cluster_id(first) == _remote_cluster_id(second)


def _remote_cluster_id(handle: Handle) -> str:
    """Return the cluster ID of a group behind a gateway, or an empty string for any other group."""
    find: Callable[[Handle], str] | None = getattr(handle._group, "remote_cluster_id", None)
    if find is None:
        return ""
    return find(handle)


def _fence_string(lock: Any) -> str:
    """Return a lock's name and fencing token as a string. Raise BadConfiguration if ``lock`` is not a lock."""
    fence = getattr(lock, "fence", lock)  # ``lock`` may be the string itself
    if not isinstance(fence, str) or not _ends_with_token(fence):
        raise BadConfiguration(f"fence must be a lock that this process holds, or its fence string, not {lock!r}")
    workflow = current_interceptor()
    if workflow is not None:
        return workflow.latest_fence(fence)
    return fence


def _ends_with_token(fence: str) -> bool:
    _lock_name, _, token = fence.rpartition(":")
    return token.isdecimal()


def _call_encoder(fence: str, key: IdempotencyKey | None = None) -> Callable[..., bytes]:
    """Return the function that encodes calls: `encode_call`, wrapped with the fence and the key if there are any."""
    if key is not None:
        encode = _call_encoder(fence)

        def encode_with_key(name: str, args: tuple[Any, ...], kwargs: dict[str, Any], *rest: Any) -> bytes:
            return key.wrap(encode(name, args, kwargs, *rest), name, args, kwargs)

        return encode_with_key
    if not fence:
        return encode_call
    lock_name, _, token = fence.rpartition(":")
    return lambda *call: encode_fenced(lock_name, int(token), encode_call(*call))


def _query_encoder(fence: str, key: IdempotencyKey | None) -> Callable[..., bytes]:
    if not fence and key is None:
        return encode_call
    encode_command = _call_encoder(fence, key)
    return lambda *call: EnclosableQuery.of(encode_call(*call), encode_command(*call))


def _encode_single_shard(*call: Any) -> bytes:
    return encode_broadcast(encode_call(*call), THIS_SHARD_ONLY)


def _resolve_owned_argument(group: Group, name: str, kwargs: dict[str, Any]) -> dict[str, Any]:
    """Replace ``owned=True`` with this process's name in a write to a `KeyValue`, so that it knows the key's owner."""
    if kwargs.get("owned") is True and name in _OWNING_COMMANDS and group.commands >= _STORE_COMMANDS:
        return {**kwargs, "owned": this_process()}
    return kwargs


def _is_lookup(group: Group, name: str) -> bool:
    """Return whether a query may be streamed. Only a built-in store seals the default of ``get``."""
    return name in STREAMED_METHODS and "default" in group.sealed.get("get", ())


def is_waiting(group: Group, name: str) -> bool:
    """Return whether a method had a guard (``when=``) when the handle was made."""
    return name in group.sealed.get(WAITING_METHODS_KEY, ())


def _is_command(group: Group, name: str) -> bool:
    """Return True for a command and False for a query. Raise AttributeError if ``name`` is neither."""
    if name in group.commands or name == MODIFY_COMMAND:
        return True
    if name in group.queries or name == PEEK_QUERY:
        return False
    if is_private(name) and name in other_methods(group):
        return True
    known = ", ".join(sorted(group.commands | group.queries))
    raise AttributeError(
        f"{group.name!r} has no command or query {name!r} (it has: {known}). To look at the attributes of your own "
        "class, use rayraft.peek(handle). If a class marks any method with @rayraft.command, the handle has only the "
        "marked ones: mark this one too, or remove every @rayraft.command. "
        f"{PRIVATE_METHODS}. If you changed the class after the group was started, deploy it with "
        "handle.cluster.upgrade(YourClass) and connect again"
    )


class Method(DocumentedMethod):
    """One command or query of a handle. Call it to wait for the result, or use `remote` to return immediately."""

    __slots__ = ("_access", "_call_parameters", "_can_redirect", "_name", "_send_parameters", "_settings", "_target")

    def __init__(self, handle: Handle, name: str, *, is_command: bool) -> None:
        """Choose the encoder and look up the handle's settings once, so that each call has little to do."""
        self._access = handle._access  # keeps the client open
        self._name = name
        self._settings = handle._arguments()
        self._can_redirect = self._settings.client().redirect is not None
        # The method that takes this one's calls after a redirect, and the client for which it was found.
        self._target: tuple[Client, Method] | None = None
        timeout_s = handle._timeout_s
        send: Callable[..., Result] = handle._access.bind_client_method("send", timeout_s)
        if is_command:
            reads = None  # tells the client that this is a command
            encode = _call_encoder(handle._fence, handle._key)
            if handle._chunked:  # the group may be sharded while the call is in flight
                encode = splittable(encode)
        else:
            reads = handle._reads
            encode = _encode_single_shard if handle._single_shard else _query_encoder(handle._fence, handle._key)
            if reads == LINEARIZABLE and not handle._single_shard and _is_lookup(handle._group, name):
                reads = LOOKUP_READS
        sealed = handle._group.sealed.get(name, {})  # the arguments that are pickled separately
        check: SizeCheck = partial(check_call_size, handle._access.config)
        owner = handle._access.owner
        call = handle._access.bind_call(timeout_s)
        # All that `remote` and `__call__` need is packed into one attribute each, because lookups are several times
        # slower on a class with ``__getattr__``.
        self._send_parameters = (send, encode, name, sealed, check, timeout_s, reads, owner)
        self._call_parameters = (call, encode, name, sealed, check, timeout_s, reads, owner)

    def _with_key(self, key: IdempotencyKey) -> Method:
        """Return this method of a `keyed` handle."""
        handle = keyed(Handle(*self._settings), key)
        return handle._method(self._name)

    def _describe(self) -> Any:
        return Handle(*self._settings)._describe()

    def _follow_earlier_queries(self) -> None:
        """Keep a redirected command behind the queries that its caller sent before the group was sharded."""
        *_, reads, _ = self._send_parameters
        if reads is None:
            self._settings.wait_for_queries()

    def _redirected(self) -> Method:
        """Return the method that takes this one's calls. Raise Elsewhere for a shard, whose router handles that."""
        if not self._can_redirect:
            raise Elsewhere
        client = self._settings.client()
        self._follow_earlier_queries()
        target = self._target
        if target is not None:
            target_client, method = target
            if target_client is client:  # the cached method is valid until the client is replaced
                return method
        handle = self._settings.redirected()
        if handle is None:  # the current client has lost no keys
            if target is None:  # nor has an earlier one, so no other method can take the call
                raise Elsewhere
            handle = Handle(*self._settings)  # a fork or a restart has replaced the client
        method = handle._method(self._name)
        self._target = (client, method)
        # Replace the encoder with one that raises Elsewhere, so that later calls come straight here.
        send, _, name, sealed, check, timeout_s, reads, owner = self._send_parameters
        call, *_ = self._call_parameters
        self._send_parameters = (send, reject_call, name, sealed, check, timeout_s, reads, owner)
        self._call_parameters = (call, reject_call, name, sealed, check, timeout_s, reads, owner)
        return method

    def remote(self, *args: Any, **kwargs: Any) -> Result:
        """Send the call and return its `Result` without waiting for the reply.

        If too many calls are pending, block until there is capacity, and raise Overloaded if the deadline passes first.
        Raise BadCall if an argument cannot be serialized or is too large, and ClientClosed if the handle was closed.

        A process, Ray task or actor method does not end until its commands have completed or timed out.
        """
        if workflow_scope() is not None:  # a workflow makes the call itself, so that it can record it
            workflow = caller_interceptor()
            if workflow:
                return workflow.send_method(self, self._settings.group, args, kwargs)  # type: ignore[no-any-return]
        send, encode, name, sealed, check, timeout_s, reads, owner = self._send_parameters
        try:
            resolved_kwargs = _resolve_owned_argument(self._settings.group, name, kwargs) if kwargs else kwargs
            return send(encode(name, args, resolved_kwargs, sealed, check), timeout_s, reads, owner, name)
        except Elsewhere:  # the object has been sharded
            method = self._redirected()
        except RayraftError as error:
            hide_library_frames(error)
            raise
        return method.remote(*args, **kwargs)

    def marked(
        self, mark: Callable[[bytes], bytes], args: tuple[Any, ...], kwargs: dict[str, Any], *, waits: bool = False
    ) -> Result:
        """Like `remote`, but wrap the encoded call with ``mark`` first, as sharded handles require.

        ``waits`` means that the caller will block on the result immediately.
        """
        send, encode, name, sealed, check, timeout_s, reads, owner = self._send_parameters
        encoded = encode(name, args, _resolve_owned_argument(self._settings.group, name, kwargs), sealed, check)
        call = mark(encoded)
        if type(encoded) is EnclosableQuery and type(call) is not UnheldQuery:
            call = EnclosableQuery.of(call, mark(encoded.command))
        return send(call, timeout_s, reads, owner, name, waits=waits)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Send the call, wait for the reply, and return the method's return value.

        Raise the same exceptions as `remote` and `Result.result`.
        """
        if running_loop() is not None:  # a coroutine may have written ``await handle.method(...)`` by mistake
            caller_frame = sys._getframe(1)
            reject_await(caller_frame, self._name)
        if workflow_scope() is not None:  # a workflow makes the call itself, so that it can record it
            workflow = caller_interceptor()
            if workflow:
                return workflow.call_method(self, self._settings.group, args, kwargs)
        call, encode, name, sealed, check, timeout_s, reads, owner = self._call_parameters
        try:
            resolved_kwargs = _resolve_owned_argument(self._settings.group, name, kwargs) if kwargs else kwargs
            return call(encode(name, args, resolved_kwargs, sealed, check), timeout_s, reads, owner)
        except Elsewhere:  # the object has been sharded
            method = self._redirected()
        except RayraftError as error:
            hide_library_frames(error)
            raise
        return method(*args, **kwargs)

    def __getattr__(self, name: str) -> NoReturn:
        """Raise an AttributeError that explains how to call a method."""
        if name.startswith("_"):
            raise AttributeError(name)
        call = f"handle.{self._name}"
        raise AttributeError(
            f"{self._name} is a method and has no attribute {name!r}: use {call}(...) to call it, {call}.remote(...) "
            f"to call it without waiting, or handle.options(timeout=...).{self._name}(...) to set its timeout"
        )

    def __repr__(self) -> str:
        return f"<rayraft method {self._name}: call {self._name}(...) or {self._name}.remote(...)>"


class TracedCommand(Method):
    """A command that reports a latency breakdown for each call."""

    __slots__ = ("_on_trace",)

    def __init__(self, handle: Handle, name: str, on_trace: TraceCallback) -> None:
        super().__init__(handle, name, is_command=True)
        self._on_trace = on_trace

    def remote(self, *args: Any, **kwargs: Any) -> Result:
        """Like `Method.remote`, with a trace of the call."""
        if workflow_scope() is not None:  # a workflow makes the call itself, so that it can record it
            workflow = caller_interceptor()
            if workflow:
                return workflow.send_method(self, self._settings.group, args, kwargs)  # type: ignore[no-any-return]
        tracing = CommandTrace(self._name, self._on_trace, waits=False)
        try:
            return self._send_traced(tracing, args, kwargs)
        except Elsewhere:  # the object has been sharded
            method = self._redirected()
        except RayraftError as error:
            hide_library_frames(error)
            raise
        return method.remote(*args, **kwargs)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Like `Method.__call__`, with a trace that ends when the caller stops waiting."""
        if running_loop() is not None:  # a coroutine may have written ``await handle.method(...)`` by mistake
            caller_frame = sys._getframe(1)
            reject_await(caller_frame, self._name)
        if workflow_scope() is not None:  # a workflow makes the call itself, so that it can record it
            workflow = caller_interceptor()
            if workflow:
                return workflow.call_method(self, self._settings.group, args, kwargs)
        tracing = CommandTrace(self._name, self._on_trace, waits=True)
        try:
            return self._send_traced(tracing, args, kwargs).result()
        except Elsewhere:  # the object has been sharded
            method = self._redirected()
        except RayraftError as error:
            hide_library_frames(error)
            raise
        finally:
            tracing.end()
        return method(*args, **kwargs)

    def _send_traced(self, tracing: CommandTrace, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Result:
        send, encode, name, sealed, check, timeout_s, reads, owner = self._send_parameters
        call = encode(name, args, _resolve_owned_argument(self._settings.group, name, kwargs), sealed, check)
        tracing.record_encoded()
        return send(call, timeout_s, reads, owner, name, waits=tracing.caller_waits, tracing=tracing)


class WaitingMethod(Method):
    """A command or query with a guard."""

    __slots__ = ()

    def remote(self, *args: Any, **kwargs: Any) -> Result:
        if workflow_scope() is not None:  # a workflow makes the call itself, so that it can record it
            workflow = caller_interceptor()
            if workflow:
                return workflow.send_method(self, self._settings.group, args, kwargs)  # type: ignore[no-any-return]
        return start_waiting_call(self._locate, args, kwargs)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Block until the guard has let the call run, and return the method's return value."""
        if running_loop() is not None:  # a coroutine may have written ``await handle.method(...)`` by mistake
            caller_frame = sys._getframe(1)
            reject_await(caller_frame, self._name)
        if workflow_scope() is not None:  # a workflow makes the call itself, so that it can record it
            workflow = caller_interceptor()
            if workflow:
                return workflow.call_method(self, self._settings.group, args, kwargs)
        return start_waiting_call(self._locate, args, kwargs)._block()

    def _locate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Method:
        """Return this method of the group that currently owns the call's key."""
        if not self._settings.client().has_lost_keys:
            return self
        sharded = self._settings.redirected()
        if sharded is None:
            raise BadCall(WRONG_SHARD_MESSAGE)
        self._follow_earlier_queries()
        sharded_method = cast(WaitingMethod, sharded._method(self._name))
        return sharded_method._locate(args, kwargs)


def start_waiting_call(locate: Callable[..., Method], args: tuple[Any, ...], kwargs: dict[str, Any]) -> WaitingResult:
    """Call a waiting method. ``locate(args, kwargs)`` returns it for the group that currently owns the call's key."""

    refuse_call_to_group()
    raise_postponed_cancellation()

    def locate_settings() -> HandleSettings:
        return locate(args, kwargs)._settings

    while True:
        method = locate(args, kwargs)
        _, encode, name, sealed, check, timeout_s, reads, _ = method._send_parameters
        encoded = encode(name, args, _resolve_owned_argument(method._settings.group, name, kwargs), sealed, check)
        deadline = time.monotonic() + timeout_s
        call = WaitingCall(name, encoded, reads, method._settings, locate_settings, deadline)
        result = WaitingResult(call)
        with suppress(Elsewhere):  # the key has just moved, so locate it again
            room_of(call).enter(call)  # the client's `WaitingRoom` carries out the call from here
            return result


@dataclass(slots=True)
class BatchBlock:
    """The ``with`` block of a batch. Only its end sends commands, so a batch takes none outside it."""

    is_open: bool = False
    has_commands: bool = False

    def open(self) -> None:
        if self.has_commands:
            raise BadCall("a batch serves one with block: start another with `with handle.batch() as batch:`")
        self.is_open = True

    def admit_command(self) -> None:
        """Raise BadCall if nothing would send a command that is added now."""
        if self.is_open:
            self.has_commands = True
        elif self.has_commands:
            raise BadCall("this batch was already sent or given up: start another with `with handle.batch() as batch:`")
        else:
            raise BadCall("a batch takes commands only inside its with block: write `with handle.batch() as batch:`")


def values_or_exceptions(results: Iterable[Result]) -> list[Any]:
    """Return the value of each completed call, or else its exception."""
    outcomes = []
    for result in results:
        result._packet.check_sent()
        try:
            outcomes.append(result.result())
        except Exception as error:
            outcomes.append(error)
    return outcomes


class Batch:
    """Commands collected in a ``with`` block and sent together on exit, as one request.

    ```python
    with handle.batch() as batch:
        batch.put("a", 1)
        batch.increment("a")
    print(batch.results)  # [None, 2]
    ```

    Exiting the block waits for the reply, and raises CommandTimeout, Overloaded or ClientClosed just as a single call
    does. If commands have raised, it raises the first exception, and the other commands are still applied. If the block
    itself raises an exception, nothing is sent. Each command returns a `Result` whose value is available after the
    block. ``len(batch)`` is the number of commands.

    Adding a command raises BadCall outside the block, or if the command or the whole batch is too large.
    """

    def __init__(self, settings: HandleSettings, return_exceptions: bool = False) -> None:
        self._return_exceptions = return_exceptions
        self._settings = settings
        self._access = settings.access
        self._group = settings.group
        self._timeout_s = settings.timeout_s
        self._fence = settings.fence
        self._key = settings.key
        self._positions = itertools.count()  # for the keys of the commands; the parts of a sharded batch share it
        self._block = BatchBlock()
        self._packet = Packet()
        self._packet.collecting = True
        self._packet.whole = not settings.chunked  # if so, it is never split among shards
        self._send = self._access.bind_client_method("batch", self._timeout_s)
        serve_special_methods(weakref.proxy(self), self._group)  # a cycle would keep the commands in memory

    def __enter__(self) -> Batch:
        """Start collecting commands and return the batch."""
        self._block.open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Send the commands and wait for the reply, unless the block raised an exception."""
        self._block.is_open = False
        if error is not None:
            return
        try:
            self._send_and_wait()
            if len(self) and (self._packet.error is not None or not self._return_exceptions):
                self._packet.outcomes()  # raises the first exception
        except RayraftError as refusal:
            hide_library_frames(refusal)
            raise

    def _send_and_wait(self) -> None:
        self._packet.collecting = False
        if not len(self):
            return
        try:
            self._send(self._packet, self._timeout_s, self._access.owner)
        except Elsewhere:  # the object has been sharded
            client = self._access.with_durability(QUORUM).current_client
            if client is None or client.redirect is None:
                raise
            client.redirect.send_batch(client, self._settings, self._packet)
        self._wait()

    def _wait(self) -> None:
        """Wait for the reply, or raise CommandTimeout."""
        arrived = self._packet.wait(self._timeout_s)
        if not arrived:
            self._packet.time_out(range(len(self)), self._timeout_s)

    def __getattr__(self, name: str) -> Callable[..., typed.Result]:
        if is_private(name):
            raise AttributeError(name)
        add = self._method(name)
        self.__dict__[name] = add  # cached, so later lookups skip `__getattr__`
        return add

    def _method(self, name: str) -> Callable[..., typed.Result]:
        """Return a function that adds a call of the command ``name`` to the batch."""
        if not _is_command(self._group, name):
            raise BadCall(f"{name} is a query, but a batch takes only commands: call it on the handle after the block")
        if is_waiting(self._group, name):
            raise BadCall(f"{name} has a guard (when=), but a batch cannot wait: call it on the handle instead")

        # The functions below do not refer to ``self``, because a reference cycle would keep the commands in memory.
        block = self._block
        group = self._group
        check = partial(check_call_size, self._access.config)
        packet = self._packet
        timeout_s = self._timeout_s
        owner = self._access.owner
        sealed = self._group.sealed.get(name, {})
        key = self._key
        if key is None:
            encode = _call_encoder(self._fence)
        else:
            fence = self._fence
            positions = self._positions

            def encode(*call: Any) -> bytes:
                command_key = key.in_batch(next(positions))  # each command gets its own key
                return _call_encoder(fence, command_key)(*call)

        def add(*args: Any, **kwargs: Any) -> Result:
            block.admit_command()
            if kwargs:
                kwargs = _resolve_owned_argument(group, name, kwargs)
            call = encode(name, args, kwargs, sealed, check)
            check(len(call))
            check_batch_size(packet, len(call))
            return packet.add(call, timeout_s, owner)

        return batch_command(add, name)

    def __len__(self) -> int:
        """Return the number of commands collected."""
        return len(self._packet.calls)

    @property
    def results(self) -> list[Any]:
        """The commands' return values, in order.

        Raises the first exception that a command raised, unless the batch has ``return_exceptions=True``. Raises
        BadCall if the block has not exited yet, and the same exceptions as `Result.result` if there is no reply.
        """
        if not len(self):
            return []
        if not self._packet.sealed and not self._packet.aborted:
            raise BadCall("a batch is sent when its with block ends: read the results after it")
        self._wait()
        if self._return_exceptions and self._packet.error is None:
            return values_or_exceptions(Result(self._packet, position, 0.0) for position in range(len(self)))
        return self._packet.outcomes()
