"""Calls to a real group: results, errors, batches, awaiting, other processes, sizes."""

import asyncio
import contextlib
import gc
import os
import pickle
import signal
import threading
import weakref
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

import pytest
import ray

import rayraft
from rayraft.ray.client import sharing
from rayraft.ray.spec import NodeReport
from tests.ray.support import assert_equal_states
from tests.support import until

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]
WAIT_TIMEOUT = 30.0


class Refused(Exception):
    """An exception with arguments of its own."""

    def __init__(self, who: str, reason: str) -> None:
        super().__init__(who, reason)
        self.who = who


class Unpicklable(Exception):
    def __reduce__(self) -> Any:
        raise TypeError("no")


class Ring:
    def __init__(self) -> None:
        self.next = self


class Box:
    def __init__(self, first: str = "start", *, size: int = 3) -> None:
        self.items: list[Any] = [first] * size

    @rayraft.command
    def add(self, item: Any) -> int:
        self.items.append(item)
        return len(self.items)

    @rayraft.command
    def add_then_raise(self, item: Any) -> None:
        self.items.append(item)
        raise Refused("box", "too late")

    @rayraft.command(atomic=True)
    def add_or_nothing(self, item: Any) -> None:
        self.items.append(item)
        raise Refused("box", "rolled back")

    @rayraft.command
    def raise_strange(self) -> None:
        raise Unpicklable("strange")

    @rayraft.command
    def leave(self) -> None:
        raise SystemExit(3)

    @rayraft.command
    def bad_result(self) -> Any:
        return threading.Lock()

    @rayraft.query
    def all(self) -> list[Any]:
        return self.items

    @rayraft.query
    def size(self) -> int:
        return len(self.items)

    @rayraft.command  # a query that is resent runs in a forked child, which collects no garbage
    def rings_left(self, made: int) -> tuple[int, int]:
        rings: weakref.WeakSet[Ring] = weakref.WeakSet()
        for _ in range(made):
            rings.add(Ring())
        return len(rings), gc.get_freeze_count()

    @rayraft.query
    def raise_in_query(self) -> None:
        raise KeyError("not here")


@pytest.fixture(scope="module")
def box(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[rayraft.Handle]:
    handle = rayraft.start(
        Box,
        name="box",
        data_dir=tmp_path_factory.mktemp("box"),
        args=("first",),
        kwargs={"size": 1},
        allow_colocated=True,
        supervise=False,
        settings=rayraft.Settings(digest_entries=0),  # comparisons of states would add entries to the log
        timeout=60,
    )
    assert handle.all() == ["first"]
    yield handle
    assert_equal_states(handle)  # whatever the tests raised, the replicas still agree
    handle.cluster.shutdown()


def test_command_that_raises_propagates_its_exception_without_rolling_back_its_changes(box: rayraft.Handle) -> None:
    before = box.size()
    with pytest.raises(Refused) as caught:
        box.add_then_raise(1)
    assert caught.value.who == "box"
    assert box.size() == before + 1  # as with any Python object, what was done before the raise stays


def test_an_atomic_command_that_raises_changes_nothing(box: rayraft.Handle) -> None:
    before = box.all()
    with pytest.raises(Refused, match="rolled back"):
        box.add_or_nothing(1)
    assert box.all() == before


def test_unusual_exceptions_and_bad_results_fail_only_their_own_call(box: rayraft.Handle) -> None:
    with pytest.raises(rayraft.CommandFailed, match="strange"):
        box.raise_strange()
    with pytest.raises(SystemExit):
        box.leave()
    with pytest.raises(TypeError):
        box.bad_result()
    with pytest.raises(TypeError):
        box.add("too", "many")
    with pytest.raises(KeyError):
        box.raise_in_query()
    assert box.add("fine") == box.size()


def test_invalid_calls_are_rejected_on_the_client(box: rayraft.Handle) -> None:
    with pytest.raises(rayraft.BadCall, match="serialized"):
        box.add(threading.Lock())
    with pytest.raises(AttributeError, match="no command or query 'remove'"):
        box.remove(1)
    with pytest.raises(rayraft.BadConfiguration):
        box.options(timeout=0)


def test_local_functions_and_classes_are_pickled_by_value(box: rayraft.Handle) -> None:
    class Local:
        value = 7

    box.add(lambda number: Refused("box", str(number)))
    assert box.all()[-1](7).args == ("box", "7")
    box.add(Local())
    assert box.all()[-1].value == 7


def test_argument_that_fails_to_unpickle_is_rejected_without_effect(box: rayraft.Handle) -> None:
    class Broken:
        def __reduce__(self) -> Any:
            return int, ("no number",)

    before = box.size()
    with pytest.raises(rayraft.BadCall, match=r"cannot be unpickled on the nodes \(ValueError"):
        box.add([Broken()])
    assert box.size() == before
    box.cluster.wait_until_equal()


def test_exception_inside_a_batch_block_sends_no_commands(box: rayraft.Handle) -> None:
    before = box.size()
    with pytest.raises(ValueError, match="nonsense"), box.batch() as batch:
        batch.add(int("nonsense"))
    assert box.size() == before
    with pytest.raises(rayraft.BadCall, match="query"), box.batch() as batch:
        batch.size()


def test_failed_command_in_a_batch_does_not_affect_the_others(box: rayraft.Handle) -> None:
    with pytest.raises(rayraft.CommandFailed), box.batch() as batch:
        good, bad, after = batch.add(1), batch.raise_strange(), batch.add(2)
    assert after.result() == good.result() + 1
    with pytest.raises(rayraft.CommandFailed):
        bad.result()
    with pytest.raises(rayraft.CommandFailed):
        _ = batch.results


def test_calls_of_one_thread_are_applied_in_order(box: rayraft.Handle) -> None:
    start = box.size()
    results = [box.add.remote(number) for number in range(5_000)]
    assert [result.result() for result in results] == list(range(start + 1, start + 5_001))


def test_many_threads_share_a_handle(box: rayraft.Handle) -> None:
    start, lengths = box.size(), []

    def add_some() -> None:
        lengths.extend([box.add(0) for _ in range(25)])

    threads = [threading.Thread(target=add_some) for _ in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(lengths) == list(range(start + 1, start + 401))


def test_results_can_be_awaited(box: rayraft.Handle) -> None:
    async def main() -> tuple[list[int], int]:
        added = await asyncio.gather(*(box.add.remote(number) for number in range(50)))
        return added, await box.size.remote()

    added, size = asyncio.run(main())
    assert added[-1] == size


def test_blocking_calls_work_inside_a_running_event_loop(box: rayraft.Handle) -> None:
    async def cell() -> int:
        return box.add("from a notebook")  # type: ignore[no-any-return]

    assert asyncio.run(cell()) == box.size()


def sessions_of(handle: rayraft.Handle) -> int:
    reports = [report for report in handle.cluster.status(WAIT_TIMEOUT).values() if isinstance(report, NodeReport)]
    return max(report.replica.sessions for report in reports if report.replica)


def test_tasks_in_one_worker_process_share_one_session(box: rayraft.Handle) -> None:
    """It has one session, however often its handles are made and dropped."""

    @ray.remote(num_cpus=2)
    def from_a_task(handle: rayraft.Handle, item: int) -> tuple[int, int]:
        return os.getpid(), handle.add(item)

    before, tasks = sessions_of(box), 60
    came = ray.get([from_a_task.remote(box, item) for item in range(tasks)])
    assert len({length for _, length in came}) == tasks, "each was applied once"
    assert sessions_of(box) - before <= len({pid for pid, _ in came})


def test_unpickling_a_handle_makes_no_ray_calls(box: rayraft.Handle, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray holds a lock while it unpickles the arguments of a task.

    The thread that brings its answers needs that lock.
    """
    data = pickle.dumps(box.options(timeout=7))

    def asked(*_: Any, **__: Any) -> None:
        raise AssertionError("Ray was asked")

    with monkeypatch.context() as patch:
        for module, names in ((ray, ("get", "wait", "get_actor")), (ray.util, ("list_named_actors",))):
            for name in names:
                patch.setattr(module, name, asked)
        handle = pickle.loads(data)
        assert (handle.name, "add" in dir(handle)) == ("box", True)
        assert pickle.loads(pickle.dumps(handle)).name == "box"
        with pytest.raises(AttributeError, match="no command or query"):
            handle.subtract(1)
    assert handle.size() == box.size()
    assert handle.add("from a copy") == box.size()
    assert set(handle.cluster.status()) == set(box.cluster.status())


def test_unpickled_handles_share_a_client_but_close_independently(box: rayraft.Handle) -> None:
    one, other = (pickle.loads(pickle.dumps(box)) for _ in range(2))
    assert one.size() == other.size() == box.size()
    assert one._access.client(1.0)[0] is other._access.client(1.0)[0]
    longer_timeout, add = one.options(timeout=60), one.add
    assert longer_timeout.size() == box.size()
    under_way, batch = one.add.remote("under way"), one.batch().__enter__()
    batch.add("too late")
    one.close()
    for call in (one.size, longer_timeout.size, lambda: add(1), one.batch, lambda: batch.__exit__(None, None, None)):
        with pytest.raises(rayraft.ClientClosed):
            call()
    assert under_way.result() == other.size()


def test_calls_in_a_forked_child_raise_instead_of_hanging(box: rayraft.Handle) -> None:
    """Ray's connections belong to the parent. A child that used them would wait for ever, and confuse the parent."""
    unused, used = (pickle.loads(pickle.dumps(box)) for _ in range(2))
    used.add("in the parent")
    told, tells = os.pipe()
    pid = os.fork()
    if pid == 0:
        for ask in (lambda: unused.add(1), lambda: used.add(1), lambda: rayraft.connect("box")):
            with contextlib.suppress(rayraft.ClientClosed):
                ask()
                os.write(tells, b"answered ")
            os.write(tells, b"told ")
        os._exit(0)
    os.close(tells)
    timer = threading.Timer(WAIT_TIMEOUT, os.kill, (pid, signal.SIGKILL))
    timer.start()
    os.waitpid(pid, 0)
    timer.cancel()
    with os.fdopen(told) as said:
        assert said.read() == "told told told "
    assert unused.add("in the parent") == used.size()


@pytest.mark.parametrize("size", [100 << 10, 1 << 20, 8 << 20])
def test_large_values_round_trip(box: rayraft.Handle, size: int) -> None:
    value = bytes(range(256)) * (size // 256)
    box.add(value)
    assert box.all()[-1] == box.options(read="follower").all()[-1] == value


def test_closed_handle_raises_client_closed(box: rayraft.Handle) -> None:
    again = rayraft.connect("box")
    assert again.size() == box.size()
    again.close()
    with pytest.raises(rayraft.ClientClosed):
        again.size()
    assert box.size()


def test_trace_includes_the_timings_of_the_leader_and_a_follower(box: rayraft.Handle) -> None:
    traces: SimpleQueue[rayraft.Trace] = SimpleQueue()
    traced = box.options(trace=traces.put)

    def trace_over_a_link() -> rayraft.Trace | None:
        traced.add.remote("traced").result()
        trace = traces.get(timeout=WAIT_TIMEOUT)
        assert trace.total > 0
        return trace if trace.follower is not None else None

    trace = until(trace_over_a_link)
    assert all(seconds >= 0 for seconds in trace.steps.values()), trace
    assert trace.sync > 0
    assert trace.follower is not None
    assert trace.follower.sync > 0


def test_entries_sessions_and_handles_of_one_group_from_start_to_restart(
    box: rayraft.Handle, start_group: Start
) -> None:
    """Entries and sessions cannot be counted in `box`, where the sessions of earlier tests may end at any time."""
    settings = rayraft.Settings(digest_entries=0, client=rayraft.ClientConfig(max_call_bytes=10_000))
    own = start_group(Box, "unshared", nodes=1, settings=settings)
    own.add("opens the session")
    check_batch_is_one_log_entry_with_results_in_order(own)
    check_garbage_collected_handle_closes_its_session(own)
    check_node_frees_cycles_while_startup_objects_stay_frozen(own)
    with pytest.raises(rayraft.BadCall, match="limit of 10000"):
        own.add(b"x" * 20_000)

    passed, used = (pickle.loads(pickle.dumps(own)) for _ in range(2))
    length = used.add(2)
    assert set(used.cluster.status()) == {1}
    own.cluster.shutdown()
    with rayraft.connect(box.name, config=rayraft.ClientConfig(window=3)) as new:
        pickle.loads(pickle.dumps(new)).size()  # a new shared client evicts the closed ones
    assert own.name not in {key.group for key in sharing.shared_clients()}
    for handle in (used, passed):
        with pytest.raises(rayraft.NoSuchGroup):
            handle.add(3)

    start_group(Box, "unshared", nodes=1, settings=settings)
    assert (used.add(4), passed.add(5)) == (length + 1, length + 2)
    for cluster in (used.cluster, own.cluster):
        assert isinstance(cluster.status(WAIT_TIMEOUT)[1], NodeReport)
        assert set(cluster.digests()) == {1}


def check_batch_is_one_log_entry_with_results_in_order(box: rayraft.Handle) -> None:
    entries, start = box.cluster.status(WAIT_TIMEOUT)[1].replica.last_index, box.size()
    with box.batch() as batch:
        calls = [batch.add(number) for number in range(100)]
    assert batch.results == list(range(start + 1, start + 101))
    assert calls[3].result() == start + 4
    assert box.cluster.status(WAIT_TIMEOUT)[1].replica.last_index == entries + 1


def check_garbage_collected_handle_closes_its_session(box: rayraft.Handle) -> None:
    before = sessions_of(box)
    config = rayraft.ClientConfig(window=2)  # so that they do not share the session of ``box``
    handle, other = (rayraft.connect(box.name, config=config) for _ in range(2))
    handle.add("brief")
    other.add("brief")
    assert sessions_of(box) == before + 1
    del handle, other
    gc.collect()
    until(lambda: sessions_of(box) == before)


def check_node_frees_cycles_while_startup_objects_stay_frozen(box: rayraft.Handle) -> None:
    """This needs a group of one node, because replicas would compute different results."""
    left, frozen = box.rings_left(50_000)
    assert left < 25_000
    assert frozen > 10_000  # objects of Python and Ray
