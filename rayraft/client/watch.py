"""`rayraft.watch`: follow the changes that a replicated object announces."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from rayraft.client.handle import Handle
from rayraft.client.waiting import Arrival, Calling, Limits, Steps, both
from rayraft.errors import BadCall, ClientClosed
from rayraft.machine.calls import decode_results, unwrap
from rayraft.machine.feed import FROM_NOW, News, Poll, decode_value
from rayraft.machine.shards import Elsewhere

PUT, DELETE, RESET = "put", "delete", "reset"


class Change(NamedTuple):
    """One change of a watched object.

    ``kind`` is ``"put"`` if ``key`` has the new ``value``, and ``"delete"`` if the key is gone. Its ``value`` is None
    then, or what the key had if the watch asks for that with ``old=True``. ``kind`` is ``"reset"`` if changes were
    missed: what was known before does not count, and everything that is there now follows.

    ``position`` is for the argument ``after`` of `watch`.
    """

    kind: str
    key: str
    value: Any
    position: str


def watch(
    handle: Handle, prefix: str = "", *, key: str | None = None, after: str | None = None, old: bool = False
) -> Watch:
    """Follow the changes of an object: first what is there, then every change, in order, none missed and none twice.

    ```python
    for change in rayraft.watch(kv, "model/"):
        print(change.kind, change.key, change.value)
    ```

    The loop waits for the next change, and ``async for`` does so in a coroutine. It goes on over changes of leader,
    restarts and upgrades. `rayraft.KeyValue` announces all its changes, an object of your own class those that its
    commands announce with `rayraft.emit`.

    Args:
        handle: The object.
        prefix: Only keys that begin with this.
        key: Only this key.
        after: The ``position`` of a change: go on after it, also in another process and a week later. The group keeps
            the last 100,000 changes. If yours is older, the first change is of the kind ``"reset"``.
        old: Changes of the kind ``"delete"`` have the value that the key had.

    Raises:
        BadCall: ``after`` is no position, or both ``prefix`` and ``key`` are given.
        NoSuchGroup: The group was shut down.
        ClientClosed: The handle was closed.
    """
    if isinstance(handle, str):
        raise BadCall(f"watch takes the handle of an object, not its name: rayraft.connect({handle!r})")
    if key is not None and prefix:
        raise BadCall(f"watch takes a prefix or a key, not both: {prefix!r} and {key!r}")
    home, _, number = (after or f":{FROM_NOW}").rpartition(":")
    if not isinstance(key or prefix, str) or not number.lstrip("-").isdecimal():
        raise BadCall(f"watch(handle, prefix, after=position) takes the position of a change, not {after!r}")
    topic = prefix if key is None else key
    whole = not handle._only_here
    return Watch(handle, Poll(home, int(number), topic, key is not None, whole=whole, old=bool(old)))


class Watch:
    """The changes of an object, one after another. `watch` returns it.

    1. One poll is under way at a time. While its answer is worked off, the next one waits at the node, so that a slow
       program keeps no more than two answers in memory, and the node none.
    """

    def __init__(self, handle: Handle, poll: Poll) -> None:
        self._handle = handle
        self._connect(poll)
        # A key-value store announces nothing before it is asked to. It has a state, so the watch can begin later.
        self._must_follow = "follow" in handle._group.commands
        self._begins = poll.after == FROM_NOW
        self._poll = poll
        # The value of an event is decoded when its turn comes, because that may raise an exception.
        self._ready: deque[tuple[Change, bytes | None]] = deque()
        self._reached = ""
        self._lock = threading.Lock()  # two threads may share a watch
        self._news = Arrival()
        self._withdraw: Callable[[], None] = lambda: None
        if not self._must_follow:
            self._ask()

    def _connect(self, poll: Poll, *, again: bool = False) -> None:
        handle = self._handle._of_topic(poll.topic, exact=poll.exact, again=again)
        self._client, self._lifeline = handle._access.client(handle._timeout_s)  # the lifeline keeps the client open

    def _ask(self) -> None:
        self._news = news = Arrival()
        while True:
            try:
                self._withdraw = self._client.poll(self._poll, news.offer)
                return
            except Elsewhere:
                self._connect(self._poll, again=True)

    def _begin_elsewhere(self) -> None:
        """Go on at the group to which the keys have gone. It has not seen their earlier changes."""
        self._poll = replace(self._poll, home="", after=FROM_NOW)
        self._connect(self._poll, again=True)
        self._ask()

    @property
    def position(self) -> str:
        """How far everything was delivered, for the argument ``after`` of `watch`. It also grows without changes."""
        return self._reached if self._ready else _position(self._poll.home, self._poll.after)

    @both
    def next(self, timeout_s: float | None = None) -> Steps[Change]:
        """Wait for the next change and return it. Raises TimeoutError after ``timeout_s`` seconds."""
        limits = Limits(timeout_s, self._handle._timeout_s)
        if self._must_follow:
            yield Calling(self._handle.options(timeout_s=limits.seconds_to_answer).follow)
            with self._lock:
                if self._must_follow:
                    self._must_follow = False
                    self._ask()
        while True:
            with self._lock:
                if self._ready:
                    change, data = self._ready.popleft()
                    self._reached = change.position
                    break
                news = self._news
            try:
                found: News = yield news.within(limits.seconds_left)
            except Elsewhere:
                with self._lock:
                    if news is self._news:
                        self._begin_elsewhere()
                continue
            with self._lock:
                if news is self._news:  # no other thread has taken it
                    self._on_news(found)
        return change if data is None else change._replace(value=decode_value(data))

    def _on_news(self, news: News) -> None:
        if news.state is not None:
            self._ready.extend((change, None) for change in self._state_as_changes(news))
        for number, topic, data in news.events:
            kind, data = (DELETE, news.old.get(number)) if data is None else (PUT, data)
            self._ready.append((Change(kind, topic, None, _position(news.home, number)), data))
        self._begins = False
        self._poll = replace(self._poll, home=news.home, after=news.position)
        self._ask()

    def _state_as_changes(self, news: News) -> list[Change]:
        """Return all that is there. Only its last change has a position, since one cannot go on in the middle."""
        poll = self._poll
        items = unwrap(decode_results(news.state)[0]) if news.state else []
        changes = [Change(PUT, key, value, "") for key, value in items if key == poll.topic or not poll.exact]
        if not self._begins:
            changes.insert(0, Change(RESET, poll.topic, None, ""))
        if changes:
            changes[-1] = changes[-1]._replace(position=_position(news.home, news.position))
        return changes

    def close(self) -> None:
        """End the watch. A loop over it that waits for a change raises ClientClosed."""
        self._withdraw()
        self._news.offer(ClientClosed("this watch was closed"))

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
