"""A handle of an object that is spread over several groups: it sends each call to the groups that have its keys."""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import TracebackType
from typing import Any

from rayraft.client.config import ClientConfig
from rayraft.client.handle import Access, Batch, Handle, Method, PassedGroup
from rayraft.client.hints import refuse_await
from rayraft.client.results import Packet, Result
from rayraft.errors import BadCall, ClientClosed, CommandFailed
from rayraft.machine.arguments import SealedArguments
from rayraft.machine.routes import Route, at_slots, slot_of, tag_of
from rayraft.machine.shards import Elsewhere, for_every
from rayraft.machine.table import MOVING, Table, decode_table, encode_table
from rayraft.spread.router import Divisible, Router, Ways
from rayraft.versions import pickled_as, stored_with

_SAME = "give them a common {tag}"


def not_one_step(what: str, groups: int) -> BadCall:
    return BadCall(
        f"{what}: its keys are in {groups} groups, so it cannot take effect as one step: {_SAME}, or say that it may "
        "take effect in parts: handle.options(in_parts=True)"
    )


@pickled_as("rayraft.client.sharded")
@stored_with(5)
@dataclass(frozen=True, slots=True)
class ShardedObject:
    """What a handle knows of an object that is spread over groups. It pickles."""

    name: str
    commands: frozenset[str]
    queries: frozenset[str]
    routes: Mapping[str, Route]
    find: Callable[[str], Any]  # returns the operator's object for a name
    # Connects to one of the groups: if the last argument is True, over the connections of handles from other processes.
    connect: Callable[[ShardedObject, int, ClientConfig, bool], Handle] | None = None
    sealed: SealedArguments = field(default_factory=dict)

    def operator(self) -> Any:
        return self.find(self.name)

    def passed(self, config: ClientConfig) -> PassedGroup:
        raise BadCall(f"{self.name!r} is spread over several groups, and each handle passes its own")

    def router(self, handles: Sequence[Handle], table: Table | None, *, shared: bool = False) -> Router:
        return Router(self.name, handles, self.routes, partial(self._connect, handles[0]._access.config, shared), table)

    def _connect(self, config: ClientConfig, shared: bool, number: int) -> Handle:
        assert self.connect is not None
        return self.connect(self, number, config, shared)


@pickled_as("rayraft.client.sharded")
class ShardedHandle(Handle):
    """The handle of an object that ``rayraft.start(..., shards=N)`` has spread over groups.

    It is used as any `Handle`. Each group orders its own commands, so there is no order and no common moment between
    groups: a command with keys in several of them is refused, unless ``options(in_parts=True)`` allows that each group
    takes its part by itself. Then some parts may have taken effect, and others not, if a group does not serve. Keys
    with the same part in braces, as ``{ann}/name`` and ``{ann}/age``, are always in one group.
    """

    def __init__(
        self,
        shards: Sequence[Handle],
        spread: ShardedObject,
        in_parts: bool = False,
        router: Router | None = None,
        settings: tuple[Mapping[str, Any], ...] = (),
    ) -> None:
        """``settings`` are those of `options`, in the order in which they were given."""
        self._router = router or spread.router(shards, None)
        self._spread = self._group = spread
        self._in_parts = in_parts
        self._settings = settings
        self._timeout_s = self._handle(self._router.ways, 0)._timeout_s

    def _handle(self, ways: Ways, number: int) -> Handle:
        """Return the handle of one group, with the settings of this one."""
        handle = ways.handles[number]
        for options in self._settings:
            handle = handle.options(**options)
        return handle

    @property
    def _access(self) -> Access:  # type: ignore[override]
        raise BadCall(
            f"{self.name!r} is spread over {len(self._router.table.joined)} groups, and this works with one: give a "
            "key, or a prefix with a whole {tag}. Locks and queues need a group of their own, of a rayraft.Coordinator"
        )

    def _of_topic(self, topic: str, *, exact: bool, again: bool = False) -> Handle:
        router = self._router
        if not (exact or tag_of(topic)) and len(router.ask().joined) > 1:
            return self
        slot = slot_of(topic)
        if again and router.ask().owner_of_slots()[slot] != router.ways.owners[slot]:
            router.wake()
        while True:
            ways = router.ways
            number = ways.owners[slot]
            if number != MOVING and not router.client(ways.handles[number]).halted:
                return self._handle(ways, number)
            router.wait_beyond(ways, self._timeout_s)

    def options(self, *, in_parts: bool | None = None, **options: Any) -> ShardedHandle:
        """Return a handle with other settings: those of `Handle.options`, and ``in_parts``.

        With ``in_parts=True`` a command whose keys are in several groups is sent to each of them, and takes effect in
        parts.
        """
        in_parts = self._in_parts if in_parts is None else in_parts
        settings = (*self._settings, options) if options else self._settings
        return ShardedHandle((), self._spread, in_parts, self._router, settings)

    def batch(self) -> ShardedBatch:  # type: ignore[override]
        """Return a `Batch`. All its keys must be in one group, unless the handle was made with ``in_parts=True``."""
        return ShardedBatch(self)

    def close(self) -> None:
        for handle in self._router.ways.handles:
            handle.close()

    def _method(self, name: str) -> ShardedMethod:  # type: ignore[override]
        return ShardedMethod(self, name)

    def __repr__(self) -> str:
        groups = len(self._router.ways.handles)
        return f"<rayraft handle of {self.name!r}, spread over {groups} group{'s' * (groups > 1)}>"

    def __reduce__(self) -> tuple[Callable[..., Handle], tuple[Any, ...]]:
        settings = tuple({name: value for name, value in each.items() if name != "trace"} for each in self._settings)
        table = encode_table(self._router.table) if self._router.table.version else b""
        return _rebuild, (self._router.ways.handles, self._spread, self._in_parts, settings, table)


_routers: weakref.WeakValueDictionary[tuple[str, ClientConfig], Router] = weakref.WeakValueDictionary()
_making = threading.Lock()


@pickled_as("rayraft.client.sharded")
def _rebuild(
    handles: Sequence[Handle],
    spread: ShardedObject,
    in_parts: bool,
    settings: tuple[Mapping[str, Any], ...],
    table: bytes,
) -> ShardedHandle:
    """Make a handle that came from another process. All such handles share their connections, and so their router."""
    key = spread.name, handles[0]._access.config
    with _making:
        router = _routers.get(key)
        if router is None:
            known = decode_table(table) if table else None
            router = _routers[key] = spread.router(handles, known, shared=True)
    return ShardedHandle((), spread, in_parts, router, settings)


class ShardedMethod:
    """One command or query of a `ShardedHandle`."""

    __slots__ = ("_handle", "_in_parts", "_key", "_methods", "_name", "_route", "_router")

    def __init__(self, handle: ShardedHandle, name: str) -> None:
        self._handle, self._name, self._router = handle, name, handle._router
        getattr(handle._handle(self._router.ways, 0), name)  # raises AttributeError
        self._route = route = handle._spread.routes[name]
        self._key = route.parameters.index(route.key) if route.key else sys.maxsize  # the position of the key
        self._in_parts = handle._in_parts or name in handle._spread.queries
        self._methods: dict[int, tuple[Ways, Method]] = {}  # of each group, and the ways for which it holds

    def _method(self, ways: Ways, number: int) -> Method:
        """Return the method of one group. Raise Elsewhere if the keys are on their way."""
        if number == MOVING:
            raise Elsewhere
        try:
            self._router.client(ways.handles[number])
        except ClientClosed:
            if ways is self._router.ways:
                raise
            raise Elsewhere from None  # the group has ended, and these ways were replaced
        method: Method = getattr(self._handle._handle(ways, number), self._name)
        self._methods[number] = ways, method
        return method

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Send the call and return its `Result` without waiting. A call to several groups has an `AllResults`."""
        if self._key >= len(args):
            return self._begin(args, kwargs)
        while True:
            ways = self._router.ways
            owner = ways.owners[slot_of(args[self._key])]
            known = self._methods.get(owner)
            try:
                method = known[1] if known and known[0] is ways else self._method(ways, owner)
                if kwargs or type(method) is not Method:
                    return method.remote(*args, **kwargs)
                send, encode, name, sealed, timeout_s, reads = method._bound  # the same, quicker
                return send(encode(name, args, kwargs, sealed), timeout_s, reads)
            except Elsewhere:
                self._router.wait_beyond(ways, self._handle._timeout_s)

    def _begin(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, waits: bool = False) -> Any:
        """Send a call whose key is not simply in its place. ``waits`` means that its caller waits at once."""
        while True:
            ways = self._router.ways
            try:
                return self._send(ways, args, kwargs, waits=waits)
            except Elsewhere:
                self._router.wait_beyond(ways, self._handle._timeout_s)

    def _send(self, ways: Ways, args: tuple[Any, ...], kwargs: dict[str, Any], *, waits: bool = False) -> Any:
        route = self._route
        keys = route.all_keys(args, kwargs)
        if keys is None:
            if route.keys and len(ways.handles) > 1:
                raise BadCall(f"{self._name}: its keys are in {len(ways.handles)} groups, and it works in one: {_SAME}")
            return EveryGroup(self, args, kwargs)
        owners = at_slots(keys, ways.owners) or {0}
        if len(owners) == 1:
            method = self._method(ways, owners.pop())
            if self._in_parts:  # its keys may part before it arrives
                return method.marked(Divisible, args, kwargs, waits=waits)
            if waits and type(method) is Method:
                return method.marked(bytes, args, kwargs, waits=True)
            return method.remote(*args, **kwargs)
        if MOVING in owners:
            raise Elsewhere
        if not route.split:
            raise BadCall(f"{self._name}: its keys are in {len(owners)} groups, and it works in one: {_SAME}")
        if not self._in_parts:
            raise not_one_step(self._name, len(owners))
        parts = route.parts(args, kwargs, ways.owners)
        methods = {number: self._method(ways, number) for number in parts}
        results = [self._send_part(methods[number], *given) for number, given in parts.items()]
        return AllResults(results, lambda answers: route.joined(self._name, answers, args, kwargs))

    def _send_part(self, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Result:
        try:
            return method.marked(Divisible, args, kwargs)
        except Elsewhere:  # other parts were sent, and must not be sent again
            _, encode, name, sealed, timeout_s, reads = method._bound
            return self._router.send(Divisible(encode(name, args, kwargs, sealed)), reads, timeout_s)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Send the call, wait for its answer and return it."""
        if running_loop() is not None:
            refuse_await(sys._getframe(1), self._name)
        if self._key >= len(args):
            return self._begin(args, kwargs, waits=True).result()
        while True:
            ways = self._router.ways
            owner = ways.owners[slot_of(args[self._key])]
            known = self._methods.get(owner)
            try:
                method = known[1] if known and known[0] is ways else self._method(ways, owner)
                return method(*args, **kwargs)
            except Elsewhere:
                self._router.wait_beyond(ways, self._handle._timeout_s)

    def __repr__(self) -> str:
        return f"<rayraft method {self._name}: call it, {self._name}(...), or {self._name}.remote(...)>"


class AllResults:
    """The results of one call that was sent to several groups, made one. Use it as a `Result`."""

    __slots__ = ("_join", "_results")
    _joined_too: tuple[type[Exception], ...] = ()  # exceptions that count as answers

    def __init__(self, results: Sequence[Result], join: Callable[[list[Any]], Any]) -> None:
        self._results, self._join = results, join

    def done(self) -> bool:
        """Return True if every group has answered."""
        return all(result.done() for result in self._results)

    def result(self, timeout_s: float | None = None) -> Any:
        """Wait for all groups and return their joined answers, or raise what the first of them raised."""
        answers: list[Any] = []
        for result in self._results:
            try:
                answers.append(result.result(timeout_s))
            except self._joined_too as error:
                answers.append(error)
        return self._join(answers)

    def __await__(self) -> Generator[Any, None, Any]:
        answers: list[Any] = []
        for result in self._results:
            try:
                answers.append((yield from result.__await__()))
            except self._joined_too as error:
                answers.append(error)
        return self._join(answers)


class EveryGroup(AllResults):
    """The result of a call to all groups.

    No key may be missing in the answers, or be there twice. So the call says of which move each group must know last,
    and is made again if some knew another one.
    """

    __slots__ = ("_args", "_kwargs", "_method")
    _joined_too = (Elsewhere,)

    def __init__(self, method: ShardedMethod, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._method, self._args, self._kwargs = method, args, kwargs
        if self._is_command and method._router.table.version:
            method._router.ask_when(lambda table: table.settled, method._handle._timeout_s)
        super().__init__(self._send(), self._joined)

    @property
    def _is_command(self) -> bool:
        return self._method._name in self._method._handle._spread.commands

    def _send(self) -> list[Result]:
        method, router = self._method, self._method._router
        while len((ways := router.ways).handles) < len((table := router.table).joined):
            router.wait_beyond(ways, method._handle._timeout_s)
        results: list[Result] = []
        for number, joined in enumerate(table.joined):
            mark = partial(for_every, last=0 if method._route.any_time else joined)
            try:
                results.append(method._method(ways, number).marked(mark, self._args, self._kwargs))
            except Elsewhere as error:
                results.append(Packet(done=True, error=error).add(b"refused", 0.0))
        return results

    def _joined(self, answers: list[Any]) -> Any:
        """Return the joined answers. Raise Elsewhere if the call must be made again."""
        late = sum(isinstance(answer, Elsewhere) for answer in answers)
        if len(answers) == 1 and not late:
            return answers[0]
        if not late:
            return self._method._route.joined(self._method._name, answers, self._args, self._kwargs)
        if self._is_command and late < len(answers) and not self._method._route.any_time:
            raise CommandFailed(
                f"{self._method._name} has taken effect in {len(answers) - late} of {len(answers)} groups: keys began "
                "to move between them at this moment"
            )
        raise Elsewhere

    def _again(self) -> None:
        is_command = self._is_command
        self._method._router.ask_when(
            lambda table: table.settled if is_command else table.move is None, self._method._handle._timeout_s
        )
        self._results = self._send()

    def result(self, timeout_s: float | None = None) -> Any:
        """Wait for all groups and return their joined answers, or raise what the first of them raised."""
        while True:
            try:
                return super().result(timeout_s)
            except Elsewhere:
                self._again()

    def __await__(self) -> Generator[Any, None, Any]:
        while True:
            try:
                return (yield from super().__await__())
            except Elsewhere:
                yield from asyncio.to_thread(self._again).__await__()


class ShardedBatch:
    """Commands for one group, or with ``in_parts`` for several, that are sent at the end of a ``with`` block."""

    def __init__(self, handle: ShardedHandle) -> None:
        self._handle = handle
        self._ways = handle._router.ways
        self._batches: dict[int, Batch] = {}  # by group
        self._calls: list[Result] = []

    def __enter__(self) -> ShardedBatch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Send the commands and wait until all are answered, unless the block raised an exception."""
        if error is not None:
            return
        if len(self._batches) > 1 and not self._handle._in_parts:
            raise not_one_step("a batch", len(self._batches))
        for number, batch in self._batches.items():
            batch._packet.whole = not self._handle._in_parts
            try:
                if number == MOVING:
                    raise Elsewhere
                batch.__exit__(kind, error, trace)
            except Elsewhere:
                batch._packet.collecting = False
                self._handle._router.reroute(None, batch._packet)
                batch._wait()

    def __getattr__(self, name: str) -> Callable[..., Result]:
        if name.startswith("_"):
            raise AttributeError(name)
        handle, ways = self._handle, self._ways
        route = handle._spread.routes.get(name)

        def add(*args: Any, **kwargs: Any) -> Result:
            shards = route.shards(args, kwargs, ways.owners) if route is not None else {0}
            if len(shards) > 1:
                raise BadCall(f"{name}: its keys are in {len(shards)} groups, and a batch needs one for each: {_SAME}")
            shard = next(iter(shards), 0)
            batch = self._batches.get(shard)
            if batch is None:
                handle._router.client(ways.handles[shard])
                batch = self._batches[shard] = handle._handle(ways, shard).batch().__enter__()
            result: Result = getattr(batch, name)(*args, **kwargs)
            self._calls.append(result)
            return result

        return add

    def __len__(self) -> int:
        return len(self._calls)

    @property
    def results(self) -> list[Any]:
        """What the commands returned, in order."""
        return [result.result() for result in self._calls]
