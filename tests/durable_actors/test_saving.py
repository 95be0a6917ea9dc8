"""What a durable actor saves, when, and what a retry gets."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from ray._raylet import raise_sys_exit_with_custom_error_message

import rayraft
from rayraft.durable_actors import connection, outcomes
from rayraft.durable_actors.methods import keeper_of
from rayraft.testing import Sandbox
from rayraft.testing.node import replica_execution_context
from tests.durable_actors.support import FakeRay
from tests.support import until


@rayraft.durable("items", store="actors", lock="lock")
class Shelf:
    def __init__(self):
        self.items = []
        self.lock = threading.Lock()

    def put(self, item):
        with self.lock:
            self._append(item)
        return len(self.items)

    def _append(self, item):
        self.items.append(item)

    def put_and_raise(self, item, error):
        self.items.append(item)
        raise error

    def put_twice_with_save(self, item, then):
        self.items.append(item)
        rayraft.save(self)
        then()
        return "done"

    def pop(self):
        return self.items.pop()

    def read(self):
        return [*self.items]

    @rayraft.query
    def peek(self):
        return self.items

    def echo(self, size):
        self.items = [len(self.items) and self.items[0] + 1]
        return bytes(size)

    def stream(self, count):
        for item in range(count):
            self.items.append(item)
            yield item
        self.items.append("end")

    async def put_async(self, item, gate=None):
        self.items.append(item)
        if gate is not None:
            await gate.wait()
        return self.items

    async def stream_async(self, count):
        for item in self.stream(count):
            yield item


def crash():
    raise SystemExit(1)


def stored_items(fake):
    return fake.start(Shelf).items


@pytest.mark.parametrize("store_class", [rayraft.KeyValue, rayraft.DiskKeyValue])
def test_a_change_survives_and_its_retry_does_not_run(monkeypatch, store_class):
    with Sandbox() as sandbox:
        fake = FakeRay(sandbox, monkeypatch, store_class)
        shelf = fake.start(Shelf)
        assert [fake.call(shelf.put, item, task=item) for item in "ab"] == [1, 2]
        assert fake.call(shelf.put, "a", task="a") == 1
        restarted = fake.start(Shelf)
        assert [fake.call(restarted.put, item, task=item) for item in "bac"] == [2, 1, 3]


def test_a_call_that_changes_nothing_writes_nothing(fake):
    shelf = fake.start(Shelf)
    fake.call(shelf.put, "a")
    before = fake.requests
    assert fake.call(shelf.read) == fake.call(shelf.peek) == ["a"]
    assert fake.requests == before


def test_a_call_that_ends_its_process_saves_nothing(fake):
    with pytest.raises(SystemExit):
        fake.call(fake.start(Shelf).put_and_raise, "a", SystemExit(1))
    assert stored_items(fake) == []


def test_save_commits_in_the_middle_of_a_call(fake):
    with pytest.raises(SystemExit):
        fake.call(fake.start(Shelf).put_twice_with_save, "a", crash)
    assert stored_items(fake) == ["a"]


def test_a_call_whose_change_was_saved_earlier_is_not_repeated(fake):
    fake.call(fake.start(Shelf).put_twice_with_save, "a", list, task="task")
    restarted = fake.start(Shelf)
    assert fake.call(restarted.put_twice_with_save, "a", crash, task="task") == "done"
    assert restarted.items == ["a"]


def test_a_thread_saves_only_when_it_asks(fake):
    shelf = fake.start(Shelf)
    before = fake.requests
    with ThreadPoolExecutor(1) as thread:
        thread.submit(shelf.put, "a").result()
        assert fake.requests == before
        thread.submit(rayraft.save, shelf).result()
    assert stored_items(fake) == ["a"]


def test_the_lock_is_held_while_pickling(fake):
    shelf = fake.start(Shelf)
    held = []

    class Probe:
        def __reduce__(self):
            held.append(shelf.lock.locked())
            return list, ()

    fake.call(shelf.put, Probe())
    assert held == [True]


def test_a_generator_saves_before_each_item(fake):
    shelf = fake.start(Shelf)
    with fake.task():
        assert next(items := shelf.stream(2)) == 0
        assert fake.stored_values(shelf) == {"items": [0]}
        assert [*items] == [1]
    assert stored_items(fake) == [0, 1, "end"]


def test_an_async_generator_saves_too(fake):
    async def main():
        with fake.task():
            return [item async for item in fake.start(Shelf).stream_async(2)]

    assert asyncio.run(main()) == [0, 1]
    assert stored_items(fake) == [0, 1, "end"]


def test_concurrent_calls_share_commits_and_get_their_own_results(fake):
    shelf = fake.start(Shelf)
    before = fake.requests

    async def main():
        with replica_execution_context():  # the store stands still
            calls = [asyncio.ensure_future(fake.call_async(shelf.put_async, item)) for item in range(50)]
            await asyncio.sleep(0)
            assert not any(call.done() for call in calls)
        return await asyncio.gather(*calls)

    assert asyncio.run(main()) == [[*range(count)] for count in range(1, 51)]
    assert fake.requests - before <= 2
    assert stored_items(fake) == [*range(50)]


def test_a_query_waits_for_a_commit_under_way(fake):
    shelf = fake.start(Shelf)
    with ThreadPoolExecutor(2) as threads:
        with replica_execution_context():
            put = threads.submit(fake.call, shelf.put, "a")
            until(lambda: keeper_of(shelf)._saver._is_committing)
            peek = threads.submit(fake.call, shelf.peek)
            until(lambda: keeper_of(shelf)._saver.changed._waiters)
            assert not peek.done()
        assert (put.result(), peek.result()) == (1, ["a"])


def test_a_cancelled_call_saves_what_it_has_changed(fake):
    shelf = fake.start(Shelf)

    async def main():
        call = asyncio.ensure_future(fake.call_async(shelf.put_async, "a", asyncio.Event()))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()

    asyncio.run(main())
    assert stored_items(fake) == ["a"]


@pytest.mark.parametrize("size", [1, 5000])
def test_the_number_of_outcomes_is_bounded(fake, monkeypatch, size):
    monkeypatch.setattr(outcomes, "MAX_CALLS", 100)
    monkeypatch.setattr(outcomes, "PAGE_BYTES", 300)
    shelf = fake.start(Shelf)
    for number in range(150):
        fake.call(shelf.echo, size, task=f"echo-{number}")
    assert len(fake.store.scan("durable/{actor}/outcomes/")) <= (11 if size == 1 else 100)
    restarted = fake.start(Shelf)
    assert fake.call(restarted.echo, 0, task="echo-50") == bytes(size)
    assert fake.call(restarted.echo, 0, task="echo-0") == b""


def test_a_retry_whose_large_result_was_dropped_fails_instead_of_running_again(fake, monkeypatch):
    monkeypatch.setattr(outcomes, "MAX_LOG_BYTES", 120_000)
    shelf = fake.start(Shelf)
    for number in range(100):
        fake.call(shelf.echo, 50_000, task=f"echo-{number}")
    assert sum(len(page) for _, page in fake.store.scan("durable/{actor}/outcomes/")) < 120_000
    for start in (lambda: shelf), (lambda: fake.start(Shelf)):
        actor = start()
        assert fake.call(actor.echo, 0, task="echo-98") == bytes(50_000)
        for _ in range(2):
            with pytest.raises(rayraft.CommandFailed, match="no longer stored"):
                fake.call(actor.echo, 0, task="echo-0")
        assert actor.items == [99]


def test_a_new_actor_deletes_the_outcomes_of_the_last(fake):
    fake.call(fake.start(Shelf).put, "a", task="task")
    successor = fake.start(Shelf, actor_id="second")
    assert fake.store.scan("durable/{actor}/outcomes/") == []
    assert fake.call(successor.put, "b", task="task") == 2


def test_a_result_that_cannot_be_stored_is_returned_and_its_retry_does_not_run(fake):
    shelf = fake.start(Shelf)
    shelf.items.append(thread := threading.Thread())
    shelf.items.insert(0, "a")
    assert fake.call(shelf.pop, task="task") is thread
    with pytest.raises(rayraft.CommandFailed, match="has run and its changes are saved"):
        fake.call(fake.start(Shelf).pop, task="task")


def test_a_state_that_cannot_be_pickled_fails_calls_until_it_is_repaired(fake):
    shelf = fake.start(Shelf)
    fake.call(shelf.put, "a")
    for call in [shelf.put, threading.local()], [shelf.peek]:
        with pytest.raises(rayraft.BadCall, match="the attribute 'items' of Shelf cannot be pickled"):
            fake.call(*call)
    fake.call(shelf.pop)
    assert fake.call(shelf.peek) == stored_items(fake) == ["a"]


def test_calls_wait_for_a_store_that_is_down_and_say_so(fake, monkeypatch, caplog):
    shelf = fake.start(Shelf)
    monkeypatch.setattr(connection, "FIRST_WARNING_SECONDS", 0.01)
    keeper_of(shelf)._saver._store._connection._impatient = fake.store.options(timeout=0.01)
    with ThreadPoolExecutor(1) as thread:
        with replica_execution_context():
            put = thread.submit(fake.call, shelf.put, "a")
            until(lambda: "waiting for its store" in caplog.text)
            assert not put.done()
        assert put.result() == 1
    assert stored_items(fake) == ["a"]


def test_exit_actor_saves_the_change_and_sigterm_does_not(fake):
    """Ray raises SystemExit for both, but retries the call only after the signal."""

    @rayraft.durable("messages", store="actors")
    class Leaver:
        def __init__(self):
            self.messages = []

        def leave(self, message):
            self.messages.append(message)
            raise_sys_exit_with_custom_error_message(message)

    for message in ("The process receives a SIGTERM.", "exit_actor() is called."):
        with pytest.raises(SystemExit):
            fake.call(fake.start(Leaver).leave, message)
    assert fake.start(Leaver).messages == ["exit_actor() is called."]
