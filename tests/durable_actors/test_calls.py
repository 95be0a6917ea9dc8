"""Whatever kind of method Ray calls, a caller hears only what the store has, and a saved call does not run again."""

import asyncio
import functools
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray
from ray._raylet import raise_sys_exit_with_custom_error_message

import rayraft
from rayraft.durable_actors import decorator, hosting, methods, outcomes, stager, turns
from rayraft.durable_actors.methods import keeper_of
from tests.durable_actors.support import ProcessEnded
from tests.support import until

NEVER = 3600


@pytest.fixture(autouse=True)
def independent_of_time(monkeypatch):
    monkeypatch.setattr(stager, "PROBE_BURST_SECONDS", NEVER)
    monkeypatch.setattr(stager, "CHEAP_SECONDS", math.inf)
    monkeypatch.setattr(turns, "PATIENCE_SECONDS", math.inf)


def logged(method):
    @functools.wraps(method)
    def wrapper(*args):
        return method(*args)

    return wrapper


def make(**options):
    @rayraft.durable("items", "shared", store="actors", **options)
    class Box:
        shared = []  # noqa: RUF012

        def __init__(self):
            self.items = []
            self.lock = threading.Lock()
            self.ready = threading.Condition(self.lock)

        def put(self, item, then=list):
            self.items.append(item)
            return then()

        put_a = functools.partialmethod(put, "a")

        def __iadd__(self, item):
            self.put(item)

        @classmethod
        def share(cls, item):
            cls.shared.append(item)

        @staticmethod
        def share_statically(item):
            Box.shared.append(item)

        def run(self, work):
            return work()

        @ray.method(retry_exceptions=[KeyError, rayraft.CommandFailed])
        def put_repeatably(self, item, then):
            return self.put(item, then)

        @rayraft.query
        def peek(self, then=list):
            then()
            return [*self.items]

        @logged
        def stream(self, *items):
            for item in items:
                self.items.append(item)
                yield item

        @logged
        async def stream_async(self, *items):
            for item in self.stream(*items):
                yield item

        def stream_under(self, lock):
            with lock:
                yield from self.stream("a", "b")

        async def put_and_wait(self, items, gate):
            self.items += items
            await gate.wait()

        def __ray_shutdown__(self):
            self.items.append("last")

    return Box


def raising(error):
    def fail():
        raise error

    return fail


def stored(fake, actor):
    return fake.stored_values(actor)["items"]


def save_in_background(actor):
    keeper_of(actor)._background.save_once()


def is_holding_back(actor):
    return bool(keeper_of(actor)._turns._holders)


# --- queries and reads ------------------------------------------------------------------------------------------------


def test_a_query_saves_what_a_thread_has_changed(fake):
    box = fake.start(make(lock="lock"))
    box.items.append("a")
    assert fake.call(box.peek) == stored(fake, box) == ["a"]


def test_a_query_of_a_large_state_pickles_only_at_its_first_call(fake, monkeypatch):
    monkeypatch.setattr(stager, "CHEAP_SECONDS", 0)
    box = fake.start(make())
    fake.call(box.peek)
    box.items.append(threading.local())
    assert len(fake.call(box.peek)) == 1


def test_a_query_that_changes_the_state_is_saved(fake, monkeypatch):
    monkeypatch.setattr(stager, "CHEAP_SECONDS", 0)
    box = fake.start(make())
    for task in "aab":
        assert fake.call(box.peek, lambda task=task: box.put(task), task=task) == stored(fake, box)
    assert box.items == ["a", "b"]


def test_a_replaced_actor_answers_no_read(fake):
    cls = make()
    box = fake.start(cls)
    fake.start(cls, actor_id="second")
    with pytest.raises(rayraft.StaleFence):
        fake.call(box.peek)


# --- retries ----------------------------------------------------------------------------------------------------------


def test_a_call_that_raised_runs_again_only_for_its_retry_exceptions(fake):
    box = fake.start(make())
    for method, error, runs in (
        (box.put, KeyError, 1),
        (box.put_repeatably, OSError, 1),
        (box.put_repeatably, KeyError, 3),
    ):
        task = f"{method.__name__} {error}"
        for _ in range(3):
            with pytest.raises(error):
                fake.call(method, task, raising(error), task=task)
        assert box.items.count(task) == runs


def test_endless_retries_from_the_options_of_a_call_run_it_again(fake):
    box = fake.start(make())
    for _ in range(1 + outcomes.MAX_REPEATED_ERRORS):
        with pytest.raises(KeyError):
            fake.call(box.put, "a", raising(KeyError), task="task")
    fake.call(box.put, "a", task="task")
    assert box.items == ["a", "a"]


def test_a_half_saved_call_runs_again_only_if_it_says_so(fake):
    cls = make()
    box = fake.start(cls)

    def save_and_crash():
        rayraft.save(box)
        raise SystemExit(1)

    for method in box.put, box.put_repeatably:
        with pytest.raises(SystemExit):
            fake.call(method, "a", save_and_crash, task=method.__name__)
    restarted = fake.start(cls)
    with pytest.raises(rayraft.CommandFailed, match="retry_exceptions"):
        fake.call(restarted.put, "b", task="put")
    fake.call(restarted.put_repeatably, "c", list, task="put_repeatably")
    assert restarted.items == ["a", "a", "c"]


@pytest.mark.parametrize("options", [{}, {"save_every": NEVER}])
def test_of_two_waiting_coroutines_only_the_one_that_wrote_is_refused(fake, monkeypatch, options):
    monkeypatch.setattr(outcomes, "MAX_CALLS", 3)
    monkeypatch.setattr(outcomes, "PAGE_BYTES", 1)
    cls = make(**options)
    calls = {"reader": [], "writer": ["a"], "late reader": []}

    async def main():
        box = fake.start(cls)
        box.items.append("by a task")
        gate = asyncio.Event()
        waiting = [
            asyncio.ensure_future(fake.call_async(box.put_and_wait, items, gate, task=task))
            for task, items in calls.items()
        ]
        await asyncio.sleep(0)
        for number in range(10):  # more than the log remembers
            fake.call(box.put, number)
            rayraft.save(box)
        restarted = fake.start(cls)
        opened = asyncio.Event()
        opened.set()
        retries = [fake.call_async(restarted.put_and_wait, items, opened, task=task) for task, items in calls.items()]
        results = await asyncio.gather(*retries, return_exceptions=True)
        for call in waiting:
            call.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        return [type(result) for result in results]

    assert asyncio.run(main()) == [type(None), rayraft.CommandFailed, type(None)]


@pytest.mark.parametrize("lock", [None, "lock"])
def test_a_thread_that_only_waits_is_retried(fake, lock):
    cls = make(lock=lock)
    box = fake.start(cls)
    gate = threading.Event()
    with ThreadPoolExecutor(2) as threads:
        threads.submit(fake.call, box.run, gate.wait, task="waiter")
        try:
            until(lambda: any(each.is_waiting for each in keeper_of(box)._turns.positions().values()))
            threads.submit(fake.call, box.put, "a").result()
            assert fake.call(fake.start(cls).run, lambda: "again", task="waiter") == "again"
        finally:
            gate.set()


def test_a_retried_stream_fails_at_every_item_that_its_caller_may_want_next(fake):
    cls = make()
    with fake.task("task"):
        items = fake.start(cls).stream(*"abcdef")
        assert [next(items) for _ in range(3)] == ["a", "b", "c"]
        restarted = fake.start(cls)
        retry = restarted.stream(*"abcdef")
        assert all(isinstance(next(retry).cause, rayraft.CommandFailed) for _ in range(3))
        with pytest.raises(rayraft.CommandFailed):
            list(retry)
        with pytest.raises(ProcessEnded):
            items.close()
    assert restarted.items == ["a", "b", "c"]


# --- kinds of methods -------------------------------------------------------------------------------------------------


def test_decorated_generators_save_each_item(fake):
    box = fake.start(make())

    async def read():
        return [stored(fake, box)[-1] async for _ in box.stream_async("c", "d")]

    with fake.task():
        assert [stored(fake, box)[-1] for _ in box.stream("a", "b")] == ["a", "b"]
    with fake.task():
        assert asyncio.run(read()) == ["c", "d"]


def test_every_kind_of_member_is_saved_and_not_repeated(fake, monkeypatch):
    monkeypatch.setattr(hosting, "running_method", lambda: "__iadd__")
    box = fake.start(make())
    for _ in range(2):
        for task, call in enumerate([box.put_a, lambda: box.__iadd__("b"), lambda: box.share("c")]):
            with fake.task(f"task {task}"):
                call()
        with fake.task("static"):
            box.share_statically("d")
    assert [*fake.stored_values(box).values()] == [["a", "b"], ["c", "d"]]


@pytest.mark.long
def test_a_streaming_response_saves_each_chunk(fake, monkeypatch):
    responses = pytest.importorskip("starlette.responses")
    monkeypatch.setattr(hosting, "is_starting_serve_replica", lambda: True)
    box = make(key="chat")()

    async def chunks():
        box.items.append("a")
        yield "a"

    async def read():
        response = box.run(lambda: responses.StreamingResponse(chunks()))
        return [stored(fake, box) async for _ in response.body_iterator]

    assert asyncio.run(read()) == [["a"]]


@pytest.mark.parametrize("options", [{}, {"save_every": NEVER}])
def test_the_shutdown_hook_is_saved_unless_a_signal_has_cut_a_call_short(fake, options):
    cls = make(**options)
    box = fake.start(cls)
    fake.call(box.put, "a")
    box.__ray_shutdown__()
    restarted = fake.start(cls)
    with pytest.raises(SystemExit):
        fake.call(restarted.put, "half", raising(SystemExit(1)))
    restarted.__ray_shutdown__()
    assert stored(fake, restarted) == ["a", "last"]


def test_the_names_in_stored_wrappers_exist():
    """Ray restarts a detached actor with the wrappers that an earlier version has stored."""
    names = {"begin_class_call", "is_remote_call", "run_in_graph", "stop_keeping", "ClassMethodWrapper"}
    names |= {"begin_call", "inside_call", "run", "run_async", "run_async_generator", "run_generator", "start_keeping"}
    assert names <= vars(methods).keys()
    assert {"call_next_hook", "class_to_instantiate", "on_subclass"} <= vars(decorator).keys()


# --- locks and threads ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["lock", "ready"])
def test_a_call_that_holds_the_lock_can_be_saved(fake, name):
    box = fake.start(make(lock="lock"))
    with fake.task():
        assert [stored(fake, box)[-1] for _ in box.stream_under(getattr(box, name))] == ["a", "b"]
    with getattr(box, name):
        box.put("c")
        rayraft.save(box)
    assert stored(fake, box) == ["a", "b", "c"]


@pytest.mark.parametrize("options", [{}, {"save_every": NEVER}, {"save_every": NEVER, "lock": "lock"}])
def test_a_save_waits_for_a_call_in_another_thread(fake, options):
    box = fake.start(make(**options))
    busy = threading.Lock()

    def second_half():
        with busy:
            box.items.append("credit")

    with ThreadPoolExecutor(2) as threads:
        with busy:
            threads.submit(fake.call, box.put, "debit", second_half)
            until(lambda: box.items)
            save = threads.submit(save_in_background, box) if options else threads.submit(fake.call, box.peek)
            until(lambda: is_holding_back(box))
            assert stored(fake, box) == []
        save.result()
    assert stored(fake, box) == ["debit", "credit"]


def test_a_save_does_not_wait_for_a_long_call(fake, monkeypatch):
    monkeypatch.setattr(turns, "PATIENCE_SECONDS", 0)
    box = fake.start(make())
    busy = threading.Lock()
    with ThreadPoolExecutor(1) as thread, busy:
        thread.submit(fake.call, box.put, "a", busy.acquire)
        until(lambda: box.items)
        fake.call(box.put, "b")
        assert stored(fake, box) == ["a", "b"]


# --- save_every -------------------------------------------------------------------------------------------------------


def test_calls_leave_saving_to_the_background_and_are_not_repeated(fake):
    cls = make(save_every=NEVER)
    box = fake.start(cls)
    before = fake.requests
    for _ in range(2):
        assert fake.call(box.put, "a", lambda: {"small": [1]}, task="small") == {"small": [1]}
    fake.call(box.put, "b", lambda: bytes(10_000), task="large")
    assert fake.requests == before
    save_in_background(box)
    restarted = fake.start(cls)
    assert fake.call(restarted.put, "a", task="small") == {"small": [1]}
    with pytest.raises(rayraft.CommandFailed, match="has run"):
        fake.call(restarted.put, "b", task="large")
    assert restarted.items == ["a", "b"]


def test_back_to_back_calls_do_not_starve_the_background(fake):
    box = fake.start(make(save_every=0.001))
    saver = keeper_of(box)._saver
    stage_state = saver.stage_state
    lengths = []

    def record(values):
        lengths.append(len(values["items"]))
        stage_state(values)

    saver.stage_state = record
    while len({*lengths}) < 4:
        fake.call(box.put, "debit", lambda: box.put("credit"))
    box.__ray_shutdown__()
    assert all(length % 2 == 0 for length in lengths[:4])


def test_an_async_actor_is_pickled_on_its_loop(fake):
    threads = []

    async def main():
        box = fake.start(make(save_every=NEVER))
        stage = keeper_of(box)._stager.stage_in_background
        keeper_of(box)._stager.stage_in_background = lambda: threads.append(threading.current_thread()) or stage()
        box.items.append("by a task")
        await asyncio.to_thread(save_in_background, box)
        return stored(fake, box)

    assert asyncio.run(main()) == ["by a task"]
    assert threads == [threading.main_thread()]


def test_exit_actor_saves_at_once(fake):
    box = fake.start(make(save_every=NEVER))
    with pytest.raises(SystemExit):
        fake.call(box.put, "a", lambda: raise_sys_exit_with_custom_error_message("exit_actor() is called."))
    assert stored(fake, box) == ["a"]


def test_a_replaced_actor_stops_at_its_next_background_save(fake):
    cls = make(save_every=NEVER)
    box = fake.start(cls)
    fake.start(cls, actor_id="second")
    save_in_background(box)
    with pytest.raises(rayraft.StaleFence):
        fake.call(box.peek)


def test_after_a_failed_background_save_calls_raise_until_one_repairs_the_state(fake):
    box = fake.start(make(save_every=NEVER))
    fake.call(box.put, threading.local())
    save_in_background(box)
    with pytest.raises(rayraft.BadCall):
        fake.call(box.put, "a")
    fake.call(box.run, lambda: box.items.pop(0) and None)
    assert stored(fake, box) == ["a"]


def test_a_forgotten_attribute_fails_the_call_that_sets_it(fake):
    box = fake.start(make(save_every=NEVER))
    with pytest.raises(rayraft.BadCall, match=r"self\.late"):
        fake.call(box.run, lambda: setattr(box, "late", []))
