"""``async def`` commands, queries and timers run to their end in one step."""

import asyncio
import functools

import pytest

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.coroutines import synchronous
from rayraft.machine.api.services import Services
from rayraft.machine.wire.requests import ACTOR_RULES, FRAGMENT_RULES
from rayraft.testing import Sandbox

NEED_A_TASK = ["task group", "timeout"]


def logged(method):
    @functools.wraps(method)
    def wrapper(self, *args):
        return method(self, *args)

    return wrapper


@rayraft.by_key("rows")
class Store:
    def __init__(self):
        self.items, self.rows, self.lock = [], {}, asyncio.Lock()

    async def _append(self, item):
        async with self.lock:
            self.items.append(item)
            return len(self.items)

    @rayraft.command
    async def add(self, item):
        return await self._append(item)

    @rayraft.command(key="key")
    async def write(self, key, value):
        self.rows[key] = value
        return len(self.rows)

    @rayraft.command
    @logged
    async def add_logged(self, item):
        return await self.add(item)

    @rayraft.command
    def add_later(self, item):
        rayraft.after(5, self._append, item)

    @rayraft.command(when=lambda self: self.items)
    async def take(self):
        return self.items.pop()

    @rayraft.query
    async def read(self):
        async with self.lock:
            return self.items

    @rayraft.command(atomic=True)
    async def add_then_suspend(self, how):
        await self.add("undone")
        await self.suspend(how)

    @rayraft.command
    async def suspend(self, how):
        async with self.lock:
            await {
                "sleep": lambda: asyncio.sleep(1),
                "yield": lambda: asyncio.sleep(0),
                "held lock": self.lock.acquire,
                "task": lambda: asyncio.create_task(asyncio.Event().wait),
                "thread": lambda: asyncio.to_thread(print),
                "event": lambda: asyncio.Event().wait(),
                "retry loop": self._retry_forever,
                "future": asyncio.Future,
                "task group": lambda: asyncio.TaskGroup().__aenter__(),
                "timeout": lambda: asyncio.timeout(None).__aenter__(),
            }[how]()

    async def _retry_forever(self):
        while True:
            try:
                await asyncio.sleep(1)
            except Exception:
                continue

    @rayraft.query
    async def poll(self):
        await asyncio.sleep(0)


@pytest.fixture
def sandbox():
    with Sandbox() as sandbox:
        yield sandbox


def test_async_methods_await_other_methods_and_free_locks(sandbox):
    store = sandbox.start(Store)
    taken = store.take.remote()
    assert store.add("a") == 1
    assert taken.result() == "a"
    assert (store.add_logged("b"), store.write("key", 1)) == (1, 1)
    store.add_later("c")
    sandbox.restart()
    sandbox.advance(5)
    assert store.read() == ["b", "c"]


@pytest.mark.parametrize(
    "how", ["sleep", "yield", "held lock", "task", "thread", "event", "retry loop", "future", *NEED_A_TASK]
)
def test_await_that_would_suspend_raises_and_releases_its_locks(sandbox, how):
    store = sandbox.start(Store)
    for method in (store.suspend, store.add_then_suspend):
        with pytest.raises(rayraft.BadCall, match=r"Store\.\w+ would suspend.*when=.*rayraft\.after"):
            method(how)
    assert store.add("a") == 1
    sandbox.restart()  # compares the state with that of a replay and of a snapshot


def test_query_that_would_suspend_raises(sandbox):
    with pytest.raises(rayraft.BadCall, match=r"Store\.poll would suspend"):
        sandbox.start(Store).poll()


def test_method_restores_the_event_loop_of_its_thread():
    async def main():
        loop = asyncio.get_running_loop()
        assert synchronous(Store().add)("a") == 1
        assert asyncio.get_running_loop() is loop

    asyncio.run(main())


def test_future_in_an_older_log_still_raises_the_error_of_asyncio(monkeypatch):
    monkeypatch.setattr(APPLY_CONTEXT, "services", Services())
    monkeypatch.setattr(APPLY_CONTEXT, "rules", ACTOR_RULES)
    with pytest.raises(NotImplementedError):
        synchronous(Store().suspend)("future")


def test_async_timer_in_an_older_log_is_still_not_run(monkeypatch):
    monkeypatch.setattr(APPLY_CONTEXT, "services", Services())
    monkeypatch.setattr(APPLY_CONTEXT, "rules", FRAGMENT_RULES)
    store = Store()
    synchronous(store._append)("a").close()
    assert not store.items
