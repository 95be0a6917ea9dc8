"""The handle: an object with the methods of the user's class, which calls the replicated object."""

from __future__ import annotations

import logging
import sys
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeAlias

from rayraft.client.client import Client, KeepAlive
from rayraft.client.config import ClientConfig, check_timeout
from rayraft.client.hints import no_attribute_to_set, not_a_container, refuse_await
from rayraft.client.identity import this_process
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.results import Packet, Result
from rayraft.client.trace import CommandTrace, OnTrace, Trace, trace_callback
from rayraft.errors import BadCall, BadConfiguration, ClientClosed
from rayraft.machine.arguments import SealedArguments
from rayraft.machine.calls import encode_call, encode_fenced
from rayraft.machine.shards import ONLY_HERE, for_every

if TYPE_CHECKING:
    from typing_extensions import Self

    from rayraft.ray.typed import ClusterOfHandle

log = logging.getLogger("rayraft")
DEFAULT_TIMEOUT_S = 30.0
HANDLE_CLOSED = "this handle was closed: rayraft.connect(name) gives a new one"

Hold: TypeAlias = Callable[[float], tuple[Client, KeepAlive]]  # gets a timeout in seconds


class Group(Protocol):
    """What a handle needs to know of its group."""

    @property
    def name(self) -> str: ...

    @property
    def commands(self) -> frozenset[str]: ...

    @property
    def queries(self) -> frozenset[str]: ...

    @property
    def sealed(self) -> SealedArguments: ...

    def operator(self) -> Any:
        """Return the object with which an operator looks after the group (`rayraft.ray.cluster.Cluster`)."""
        ...

    def passed(self, config: ClientConfig) -> PassedGroup:
        """Return the group as a handle in another process needs it. It must pickle."""
        ...


class PassedGroup(Group, Protocol):
    """A group as it is sent to another process. There, only `Access.client` may ask the group or Ray for anything."""

    def access(self) -> Access: ...


class Access:
    """Gives handles their client. It is made when the first call needs it, and lives as long as the handles."""

    __slots__ = ("_closed", "_held", "_hold", "_shared", "config", "mailbox")

    def __init__(self, hold: Hold, config: ClientConfig, *, shared: bool = False) -> None:
        """``hold`` finds or makes the client, and gives the same one to threads that call it at once.

        ``shared`` means that other handles use the client too, so that `close` does not close it.
        """
        self.config = config
        self._hold = hold
        self._shared = shared
        self._held: tuple[Client, KeepAlive] | None = None
        self._closed = False
        self.mailbox: Any = None  # `rayraft.coordination.mailbox.Mailbox`, once one is needed

    def client(self, timeout_s: float) -> tuple[Client, KeepAlive]:
        """Return the client, and what keeps it open, within ``timeout_s`` seconds.

        Raise ClientClosed after `close`, and whatever ``hold`` raises.
        """
        if self._closed:
            raise ClientClosed(HANDLE_CLOSED)
        held = self._held
        # Ray or the group had gone, and may be back.
        if held is None or (self._shared and held[0].closed and not held[0].moved):
            held = self._held = self._hold(timeout_s)
        return held

    def bind(self, method: str, timeout_s: float) -> Callable[..., Any]:
        """Return a method of the client. If the client is replaced, it calls the new one."""
        bound: Callable[..., Any] = getattr(self.client(timeout_s)[0], method)
        if not self._shared:
            return bound
        return lambda *args, **kwargs: getattr(self.client(timeout_s)[0], method)(*args, **kwargs)

    @property
    def held(self) -> Client | None:
        """The client, if one was needed yet."""
        return self._held[0] if self._held is not None else None

    def anew(self) -> Access:
        """Return an access with a new client in place of one that has given its calls back."""
        if self._closed:
            raise ClientClosed(HANDLE_CLOSED)
        if self._shared or self._held is None:
            return Access(self._hold, self.config, shared=self._shared)
        client = self._held[0].successor()
        held = client, client.hold()
        made = Access(lambda _: held, self.config)
        made._held = held
        return made

    def close(self) -> None:
        """Refuse all further calls, and close the client unless it is shared."""
        held, self._held, self._closed = self._held, None, True
        mailbox, self.mailbox = self.mailbox, None
        if held is not None and not self._shared:
            if mailbox is None:
                held[0].end_session_and_close()
            else:
                held[0].retire(mailbox.release_all)
        elif mailbox is not None:
            mailbox.release_all()


class Handle:
    """A replicated object, as your program sees it: it has the commands and queries of your class as methods.

    ``handle.method(...)`` waits for the result and returns it. ``handle.method.remote(...)`` returns a `Result` without
    waiting. Both raise BadCall if an argument cannot be sent, Overloaded if too many calls have no answer yet, and
    ClientClosed if the handle was closed. The first one also raises what `Result.result` raises.

    `rayraft.start` and `rayraft.connect` return a handle. Threads can share it, and you can pass it to Ray tasks and
    actors.
    """

    _only_here = False

    def __init__(
        self,
        access: Access,
        group: Group,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        reads: Reads = LINEARIZABLE,
        fence: str = "",
        trace: OnTrace | None = None,
    ) -> None:
        self._access = access
        self._group = group
        self._timeout_s = timeout_s
        self._reads = reads
        self._fence = fence
        self._trace = trace

    @property
    def name(self) -> str:
        """The name of the group."""
        return self._group.name

    @cached_property
    def cluster(self) -> ClusterOfHandle:
        """The `Cluster` of the group, with which you look after its nodes: ``status()``, ``shutdown()`` and more."""
        return self._group.operator()  # type: ignore[no-any-return]

    def options(
        self,
        *,
        timeout_s: float | None = None,
        read: str | None = None,
        max_staleness_s: float | None = None,
        fence: Any = None,
        trace: bool | Callable[[Trace], Any] | None = None,
    ) -> Self:
        """Return a handle of the same object with other settings. Those that are not given stay as they are.

        ``read`` is which state queries see:

        - ``"linearizable"`` (the default): the newest one. The leader first asks a majority whether it still leads.
        - ``"lease"``: the newest one. The leader need not ask while its lease holds. Needs `Settings.max_clock_drift`.
        - ``"follower"``: the newest one, read on any node, which takes load off the leader.
        - ``"stale"``: one that is at most ``max_staleness_s`` seconds old, read on any node. Needs no majority. A query
          raises TooStale if no node certainly has such a state.

        Args:
            timeout_s: How many seconds each call may take.
            read: One of the words above.
            max_staleness_s: How old the state may be, in seconds. Without ``read`` it means ``"stale"``.
            fence: A lock that this process holds (`Held`), or the text in its ``fence``. Each command then raises
                StaleFence, and changes nothing, if somebody who had the lock later has called this object before.
            trace: True prints where the time of each command went. A function gets that as a `Trace`, in any thread.
                Queries are not traced, and a handle that is passed to another process does not trace there.

        Raises:
            BadConfiguration: A value is not allowed, or ``read`` and ``max_staleness_s`` do not fit.
        """
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        check_timeout(timeout_s)
        if read is None and max_staleness_s is not None:
            read = "stale"
        reads = self._reads if read is None else Reads.of(read, max_staleness_s)
        fence = self._fence if fence is None else _fence_of(fence)
        on_trace = self._trace if trace is None else trace_callback(trace)
        return type(self)(self._access, self._group, timeout_s, reads, fence, on_trace)

    def _of_topic(self, topic: str, *, exact: bool, again: bool = False) -> Handle:
        """Return the handle of the group that announces the changes of a key, or of all keys that begin so.

        ``again`` says that the group of the last answer has not, or not any more.
        """
        return self

    def batch(self) -> Batch:
        """Return a `Batch`, which collects commands in a ``with`` block and sends them together at its end."""
        return Batch(self._access, self._group, self._timeout_s, self._fence)

    def close(self) -> None:
        """Disconnect from the group, which goes on running. Calls under way and later ones raise ClientClosed.

        You need not call this: a handle that is no longer used closes by itself, when its calls have been answered, or
        their deadlines have passed and nobody waits for them.

        Handles that were passed to this process, for example as arguments of a task, share a connection. Closing one of
        them refuses only later calls through it.
        """
        self._access.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __getattr__(self, name: str) -> Method:
        if name.startswith("_"):
            raise AttributeError(name)
        method = self.__dict__[name] = self._method(name)  # so that Python finds it without this function next time
        return method

    def _method(self, name: str) -> Method:
        is_command = _is_command(self._group, name)
        if is_command and self._trace is not None:
            return TracedCommand(self, name, self._trace)
        return Method(self, name, is_command=is_command)

    if not TYPE_CHECKING:  # so that type checkers report these mistakes, too

        def __setattr__(self, name: str, value: Any) -> None:
            if not (name.startswith("_") or callable(value)):  # tests may replace a method by a function of their own
                raise no_attribute_to_set(self.name, name)
            super().__setattr__(name, value)

        def __getitem__(self, _: Any) -> NoReturn:
            """Refuse ``handle[key]``, and iteration, for which Python calls this too."""
            raise not_a_container(self.name, self._group.queries)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *self._group.commands, *self._group.queries})

    def __repr__(self) -> str:
        return f"<rayraft handle of {self.name!r}>"

    def __reduce__(self) -> tuple[Callable[..., Handle], tuple[Any, ...]]:
        fence = (self._fence,) if self._fence else ()
        return _rebuild, (self._group.passed(self._access.config), self._timeout_s, self._reads, *fence)


class PartHandle(Handle):
    """A handle of one group of a spread object. Its queries tell what this group has."""

    _only_here = True


def _rebuild(group: PassedGroup, timeout_s: float, reads: Reads, fence: str = "") -> Handle:
    return Handle(group.access(), group, timeout_s, reads, fence)


def _fence_of(lock: Any) -> str:
    """Return the name and the token of a lock as text. Raise BadConfiguration if ``lock`` is none."""
    fence = getattr(lock, "fence", lock)
    if not isinstance(fence, str) or not fence.rpartition(":")[2].isdecimal():
        raise BadConfiguration(f"fence must be a lock that this process holds, or the text in its fence, not {lock!r}")
    return fence


def _encoder(fence: str) -> Callable[..., bytes]:
    """Return what encodes calls: `encode_call`, with the fence if there is one."""
    if not fence:
        return encode_call
    name, _, token = fence.rpartition(":")
    return lambda *call: encode_fenced(name, int(token), encode_call(*call))


def _encode_only_here(*call: Any) -> bytes:
    return for_every(encode_call(*call), ONLY_HERE)


def _with_owner(kwargs: dict[str, Any]) -> dict[str, Any]:
    """Replace ``owned=True`` by the name of this process, which the object cannot know."""
    return {**kwargs, "owned": this_process()} if kwargs.get("owned") is True else kwargs


def _is_command(group: Group, name: str) -> bool:
    """Return True for a command and False for a query. Raise AttributeError if ``name`` is neither."""
    if name in group.commands:
        return True
    if name in group.queries:
        return False
    known = ", ".join(sorted(group.commands | group.queries))
    raise AttributeError(
        f"{group.name!r} has no command or query {name!r} (it has: {known}): is the method marked with "
        "@rayraft.command or @rayraft.query? To read an attribute, write a query that returns it. If you have added "
        "the method since the group was started, give it the new code, handle.cluster.upgrade(YourClass), and connect "
        "again"
    )


class Method:
    """One command or query of a handle: call it to wait for its result, or call its `remote` to go on at once."""

    __slots__ = ("_access", "_bound", "_name")

    def __init__(self, handle: Handle, name: str, *, is_command: bool) -> None:
        self._access = handle._access  # which keeps the client open
        self._name = name
        send: Callable[..., Result] = handle._access.bind("send", handle._timeout_s)
        if is_command:
            encode, reads = _encoder(handle._fence), None
        else:
            encode, reads = _encode_only_here if handle._only_here else encode_call, handle._reads
        # In one attribute, because Python finds those of a class with ``__getattr__`` several times as slowly.
        self._bound = send, encode, name, handle._group.sealed.get(name, {}), handle._timeout_s, reads

    def remote(self, *args: Any, **kwargs: Any) -> Result:
        """Send the call and return its `Result` without waiting for the answer.

        If too many calls have no answer yet, wait for room first, and raise Overloaded if there is none before the
        deadline. Raise BadCall if an argument cannot be serialised or is too large, and ClientClosed if the handle was
        closed.

        A process or a Ray task ends only when its commands have been answered or their deadlines have passed. The
        methods of an asyncio actor do not wait for that, because they run side by side: await the results there.
        """
        send, encode, name, sealed, timeout_s, reads = self._bound
        return send(encode(name, args, kwargs and _with_owner(kwargs), sealed), timeout_s, reads)

    def marked(
        self, mark: Callable[[bytes], bytes], args: tuple[Any, ...], kwargs: dict[str, Any], *, waits: bool = False
    ) -> Result:
        """Do as `remote`, with an encoded call that ``mark`` has changed. See `Client.send` for ``waits``."""
        send, encode, name, sealed, timeout_s, reads = self._bound
        return send(mark(encode(name, args, _with_owner(kwargs), sealed)), timeout_s, reads, waits=waits)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Send the call, wait for its answer and return what the method returned.

        Raise what `remote` and `Result.result` raise.
        """
        if running_loop() is not None:
            refuse_await(sys._getframe(1), self._name)
        send, encode, name, sealed, timeout_s, reads = self._bound
        return send(encode(name, args, kwargs and _with_owner(kwargs), sealed), timeout_s, reads, waits=True).result()

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        call = f"handle.{self._name}"
        raise AttributeError(
            f"{self._name} is a method, which has no {name!r}: {call}(...) calls it, {call}.remote(...) does not wait, "
            f"and handle.options(timeout_s=...).{self._name}(...) sets its deadline"
        )

    def __repr__(self) -> str:
        return f"<rayraft method {self._name}: call it, {self._name}(...), or {self._name}.remote(...)>"


class TracedCommand(Method):
    """A command that tells where its time goes."""

    __slots__ = ("_on_trace",)

    def __init__(self, handle: Handle, name: str, on_trace: OnTrace) -> None:
        super().__init__(handle, name, is_command=True)
        self._on_trace = on_trace

    def remote(self, *args: Any, **kwargs: Any) -> Result:
        return self._begin(CommandTrace(self._name, self._on_trace, waits=False), args, kwargs)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if running_loop() is not None:
            refuse_await(sys._getframe(1), self._name)
        tracing = CommandTrace(self._name, self._on_trace, waits=True)
        try:
            return self._begin(tracing, args, kwargs).result()
        finally:
            tracing.end()

    def _begin(self, tracing: CommandTrace, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Result:
        send, encode, name, sealed, timeout_s, reads = self._bound
        call = encode(name, args, _with_owner(kwargs), sealed)
        tracing.encoded()
        return send(call, timeout_s, reads, waits=tracing.waits, tracing=tracing)


class Batch:
    """Commands that are collected in a ``with`` block and sent together when it ends: one request, one log entry.

    ```python
    with handle.batch() as batch:
        batch.put("a", 1)
        batch.increment("a")
    print(batch.results)  # [None, 2]
    ```

    The end of the block waits for the answer. It raises CommandTimeout, Overloaded or ClientClosed as a single call
    does. If the block raises an exception, nothing is sent. Each command returns a `Result`, which has its value after
    the block. ``len(batch)`` is the number of commands.
    """

    def __init__(self, access: Access, group: Group, timeout_s: float, fence: str = "") -> None:
        self._opened = False
        self._fence = fence
        self._packet = Packet()
        self._packet.collecting = self._packet.whole = True
        self._access = access
        self._send = access.bind("batch", timeout_s)
        self._group = group
        self._timeout_s = timeout_s

    def __enter__(self) -> Batch:
        """Begin to collect commands, and return the batch."""
        self._opened = True
        self._packet.collecting = True
        return self

    def __del__(self) -> None:
        if len(self) and not self._opened:
            log.warning("a batch of %d commands was not sent: write `with handle.batch() as batch:`", len(self))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Send the commands and wait until they have been answered, unless the block raised an exception."""
        if error is not None:
            return
        self._packet.collecting = False
        if not len(self):
            return
        self._send(self._packet, self._timeout_s)
        self._wait()

    def _wait(self) -> None:
        if not self._packet.wait(self._timeout_s):
            self._packet.give_up(range(len(self)), self._timeout_s)

    def __getattr__(self, name: str) -> Callable[..., Result]:
        if name.startswith("_"):
            raise AttributeError(name)
        if not _is_command(self._group, name):
            raise BadCall(f"{name} is a query, and a batch takes only commands: call it on the handle, after the block")

        packet, timeout_s, encode = self._packet, self._timeout_s, _encoder(self._fence)
        sealed = self._group.sealed.get(name, {})

        def add(*args: Any, **kwargs: Any) -> Result:
            if packet.sealed:
                raise BadCall("this batch was sent already: begin another one, `with handle.batch() as batch:`")
            return packet.add(encode(name, args, kwargs and _with_owner(kwargs), sealed), timeout_s)

        self.__dict__[name] = add
        return add

    def __len__(self) -> int:
        """Return how many commands have been collected."""
        return len(self._packet.calls)

    @property
    def results(self) -> list[Any]:
        """What the commands returned, in order.

        Raises the first exception that one of them raised, BadCall before the block has ended, and what `Result.result`
        raises if there is no answer.
        """
        if not len(self):
            return []
        if not self._packet.sealed:
            raise BadCall("the batch is sent when its with block ends: ask for the results after it")
        self._wait()
        return self._packet.outcomes()
