"""`rayraft.watch`: stream the changes that a replicated object publishes."""

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from rayraft.client.handle import Handle, provider_of, supports, timeout_of
from rayraft.client.interception import ObjectCall, current_interceptor, intercepted
from rayraft.client.requests.node_errors import copy_error
from rayraft.client.started import Undo
from rayraft.client.waiting import LazyCall, Timeouts, WaitableFuture, WaitGenerator, sync_and_async
from rayraft.errors import BadCall, BadConfiguration, ClientClosed, RayraftError
from rayraft.machine.api.change_feed import POLL_FROM_CURRENT_POSITION, Poll, PollResponse
from rayraft.machine.calls import decode_results, unwrap_result
from rayraft.machine.sharding.shard import Elsewhere
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds
from rayraft.util.per_process import per_process_lock

PUT, DELETE, RESET = "put", "delete", "reset"
WATCH_CLOSED_MESSAGE = "this watch was closed"


class Change(NamedTuple):
    """One change to a watched object.

    ``kind`` is ``"put"`` if ``key`` was set to ``value``, and ``"delete"`` if the key was removed. For a delete,
    ``value`` is None, or the previous value if the watch was created with ``old=True``. ``kind`` is ``"reset"`` if
    changes were missed: discard everything received so far, because the full current state follows.

    Pass ``position`` as the ``after`` argument of `watch` to resume.
    """

    kind: str
    key: str
    value: Any
    position: str


def watch(
    handle: Handle, prefix: str = "", *, key: str | None = None, after: str | None = None, old: bool = False
) -> Watch:
    """Stream an object's current state and then every change, in order and without gaps or duplicates.

    ```python
    for change in rayraft.watch(kv, "model/"):
        print(change.kind, change.key, change.value)
    ```

    The loop blocks until the next change; in a coroutine, use ``async for``. The watch survives leader changes,
    restarts and upgrades. `rayraft.KeyValue` publishes all its changes. An object of your own class publishes the
    changes that its commands pass to `rayraft.emit`.

    Args:
        handle: The object's handle.
        prefix: Watch only keys with this prefix.
        key: Watch only this key.
        after: Resume after the change with this ``position``, even in another process or much later. The group keeps
            the last 100,000 changes. If the position is older, the first change has the kind ``"reset"``.
        old: Include the previous value in ``"delete"`` changes.

    Raises:
        BadCall: ``after`` is not a position, or both ``prefix`` and ``key`` are given.
        NoSuchGroup: The group was shut down.
        ClientClosed: The handle was closed.
        ArchiveFenced: Another cluster has taken over the group's archive.
    """
    if isinstance(handle, str):
        raise BadCall(f"watch takes a handle, not a name: use rayraft.connect({handle!r})")
    if key is not None and prefix:
        raise BadCall(f"watch takes a prefix or a key, not both: {prefix!r} and {key!r}")
    home, _, number = (after or f":{POLL_FROM_CURRENT_POSITION}").rpartition(":")
    if not isinstance(key or prefix, str) or not number.lstrip("-").isdecimal():
        raise BadCall(f"watch(handle, prefix, after=position) takes the position of a change, not {after!r}")
    topic = prefix if key is None else key
    whole = not handle._single_shard
    return Watch(handle, Poll(home, int(number), topic, key is not None, whole=whole, old=bool(old)))


class Watch:
    """The stream of changes that `watch` returns.

    1. One poll is in flight at a time. While its response is consumed, the next poll waits at the node, so a slow
       consumer buffers at most two responses and the node buffers none.
    """

    def __init__(self, handle: Handle, poll: Poll) -> None:
        self._handle = handle
        self._connect(poll)
        # A key-value store publishes nothing until asked to. It can send its full state, so the watch can start later.
        self._must_enable_feed = supports(handle, "follow")
        # Until a handle learns that its group has been sharded, it enables the feed of the first shard only.
        self._feed_may_be_partial = self._must_enable_feed and type(handle) is Handle
        self._is_first_response = poll.after == POLL_FROM_CURRENT_POSITION
        self._poll_request = poll
        # An event's value is decoded on delivery, because decoding may raise an exception.
        self._buffered_changes: deque[tuple[Change, bytes | None]] = deque()
        self._delivered_position = ""
        self._recorded_position: str | None = None  # in a workflow, which must not see unrecorded progress
        self._lock = per_process_lock()  # two threads may share a watch
        self._is_closed = False
        self._response = WaitableFuture()
        self._cancel_poll: Callable[[], None] = lambda: None
        self._refused_response: WaitableFuture | None = None  # a refusal that a caller has already seen
        if not self._must_enable_feed:
            self._send_poll()

    def _connect(self, poll: Poll, *, again: bool = False) -> None:
        handle = self._handle._handle_for_topic(poll.topic, exact=poll.exact, again=again)
        if again and self._feed_may_be_partial:
            self._handle.follow()
            self._feed_may_be_partial = False
        self._owner = provider_of(handle).owner
        self._client, self._keep_alive = provider_of(handle).client(
            timeout_of(handle)
        )  # the token keeps the client open

    def _send_poll(self) -> None:
        self._response = future = WaitableFuture()
        while True:
            try:
                self._cancel_poll = self._client.poll(self._poll_request, future.resolve, self._owner)
                return
            except Elsewhere:
                pass
            try:
                self._connect(self._poll_request, again=True)
            except RayraftError:  # `next` tries again, and raises the error after the buffered changes
                future.resolve(Elsewhere())
                return

    def _resume_after_fork(self) -> None:
        with self._lock():
            if self._is_closed:
                raise ClientClosed(WATCH_CLOSED_MESSAGE)
            if not self._client.process.is_current:
                self._connect(self._poll_request)
                if not self._must_enable_feed:
                    self._send_poll()

    def _resume_on_new_shard(self) -> None:
        """Resume at the shard that now owns the keys, which has not seen their earlier changes."""
        self._poll_request = replace(self._poll_request, home="", after=POLL_FROM_CURRENT_POSITION)
        self._connect(self._poll_request, again=True)
        self._send_poll()

    @property
    def position(self) -> str:
        """The position that the watch has reached. Pass it as the ``after`` argument of `watch` to resume.

        The position advances even when no changes arrive.
        """
        return (
            self._delivered_position
            if self._buffered_changes
            else self._recorded_position or _position(self._poll_request.home, self._poll_request.after)
        )

    @sync_and_async
    @normalize_arguments
    def next(self, timeout: Duration | None = None) -> WaitGenerator[Change]:
        """Wait for the next change and return it. Raises TimeoutError after ``timeout`` seconds."""
        limits = Timeouts(to_seconds(timeout), timeout_of(self._handle))
        if not self._client.process.is_current:
            self._resume_after_fork()
        while True:
            with self._lock():
                if self._buffered_changes:
                    earlier_position = self._delivered_position
                    change, data = self._buffered_changes.popleft()
                    self._delivered_position = change.position
                    break
            if current_interceptor() is not None:
                yield from self._receive_in_workflow(limits)
            elif (future := (yield from self._await_response(limits))) is not None:
                with self._lock():
                    if future is self._response:  # no other thread has handled it
                        self._on_response(future.result())
        put_back = partial(self._put_back, (change, data), earlier_position)
        if data is not None:
            change = change._replace(value=unwrap_result(decode_results(data)[0]))
        if current_interceptor() is None:
            yield Undo(put_back)
        return change

    def _put_back(self, buffered: tuple[Change, bytes | None], position: str) -> None:
        with self._lock():
            self._buffered_changes.appendleft(buffered)
            self._delivered_position = position

    def _await_response(self, limits: Timeouts) -> WaitGenerator[WaitableFuture | None]:
        """Return the future of the current poll once it has a response, or None if changes are already buffered."""
        if self._must_enable_feed:
            yield LazyCall(self._handle.options(timeout=limits.reply_seconds_left).follow)
            with self._lock():
                if self._must_enable_feed:
                    self._must_enable_feed = False
                    self._send_poll()
        while True:
            with self._lock():
                if self._buffered_changes:
                    return None
                if self._response is self._refused_response:  # the group may have an archive by now
                    self._send_poll()
                future = self._response
            try:
                yield future.with_timeout(limits.seconds_left)
                return future
            except Elsewhere:
                with self._lock():
                    if future is self._response:
                        self._resume_on_new_shard()
            except TimeoutError as error:
                if (gateway := self._client.gateway) is None or (outage := gateway.outage) is None:
                    raise
                raise TimeoutError(f"{error}: {outage}") from copy_error(outage)
            except BadConfiguration:
                self._refused_response = future
                raise

    def _receive_in_workflow(self, limits: Timeouts) -> WaitGenerator[None]:
        """Record the next response that has changes. A replay polls on from the last recorded position."""

        def receive(topic: str) -> WaitGenerator[bytes | None]:
            while (future := (yield from self._await_response(limits))) is not None:
                if (response := future.result()).events or response.state is not None or self._is_first_response:
                    return msgpack.encode(response)
                with self._lock():
                    if future is self._response:
                        self._on_response(response)
            return None

        if self._recorded_position is None:
            self._recorded_position = self.position
        position, name = self._recorded_position, f"{self._handle.name}.watch"
        data = yield from intercepted(
            ObjectCall(name, receive, (self._poll_request.topic,), is_query=True, may_wait=True)
        )
        with self._lock():
            if data is not None and position == self._recorded_position:  # no other task has handled it
                self._cancel_poll()
                self._must_enable_feed = False
                self._on_response(response := msgpack.decode(data, type=PollResponse))
                self._recorded_position = _position(response.home, response.position)

    def _on_response(self, response: PollResponse) -> None:
        if response.state is not None:
            self._buffered_changes.extend((change, None) for change in self._state_as_changes(response))
        for number, topic, data in response.events:
            kind, data = (DELETE, response.old.get(number)) if data is None else (PUT, data)
            self._buffered_changes.append((Change(kind, topic, None, _position(response.home, number)), data))
        self._is_first_response = self._feed_may_be_partial = False
        self._poll_request = replace(self._poll_request, home=response.home, after=response.position)
        self._send_poll()

    def _state_as_changes(self, response: PollResponse) -> list[Change]:
        """Return the full state as changes. Only the last has a position, since a watch cannot resume midway."""
        poll = self._poll_request
        items = unwrap_result(decode_results(response.state)[0]) if response.state else []
        changes = [Change(PUT, key, value, "") for key, value in items if key == poll.topic or not poll.exact]
        if not self._is_first_response:
            changes.insert(0, Change(RESET, poll.topic, None, ""))
        if changes:
            changes[-1] = changes[-1]._replace(position=_position(response.home, response.position))
        return changes

    def close(self) -> None:
        """Close the watch. A loop that is waiting for a change raises ClientClosed."""
        self._is_closed = True
        if not self._client.process.is_current:
            return
        self._cancel_poll()
        self._refused_response = None
        self._response.resolve(ClientClosed(WATCH_CLOSED_MESSAGE))

    def __iter__(self) -> Iterator[Change]:
        return self

    def __next__(self) -> Change:
        return self.next()

    def __aiter__(self) -> AsyncIterator[Change]:
        return self

    async def __anext__(self) -> Change:
        return await self.next.remote()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


def _position(home: str, number: int) -> str:
    return f"{home}:{number}"
