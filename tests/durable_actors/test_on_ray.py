"""Durable actors keep Ray's own behavior, and find their state by Ray's names."""

import asyncio
import os
import threading

import pytest
import ray
from ray.dag import InputNode

import rayraft
from rayraft.durable_actors.states import list_states
from tests.support import until

RESTARTING = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}


@pytest.fixture(scope="module")
def store(start_shared):
    return start_shared(rayraft.KeyValue, "durable-store", nodes=1)


@pytest.fixture
def create(store):
    actors = []

    def create(cls, **options):
        actors.append(ray.remote(**RESTARTING | options.pop("of_class", {}))(cls).options(**options).remote())
        return actors[-1]

    yield create
    for actor in actors:
        ray.kill(actor)


def restart(actor):
    pid = ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))
    ray.kill(actor, no_restart=False)
    until(lambda: ray.get(actor.__ray_call__.remote(lambda _: os.getpid())) != pid)


def make_log():
    class DiesWhenSent:
        """Ends the process after the commit, when Ray serializes the result."""

        def __init__(self):
            self.dumps = 0

        def __reduce__(self):
            self.dumps += 1
            if self.dumps == 2:
                os._exit(1)
            return str, ("the stored result",)

    @rayraft.durable("lines", "held", store="durable-store")
    class Log:
        def __init__(self):
            self.lines = []
            self.held = None

        def write(self, line):
            self.lines.append(line)
            return len(self.lines)

        def write_and_die(self, line):
            self.write(line)
            return DiesWhenSent()

        @ray.method(num_returns=2)
        def ends(self):
            return self.lines[0], self.lines[-1]

        @ray.method(retry_exceptions=True)
        def fill(self, count):
            if self.write("filler") < count:
                raise RuntimeError("not yet")

        def stream(self, *lines):
            for line in lines:
                yield self.write(line)

        def hold(self, held):
            self.held = held

        def use_held(self):
            reference, actor = self.held
            return ray.get(reference), ray.get(actor.read.remote())

        def stop(self):
            self.write("stopped")
            ray.actor.exit_actor()

        @rayraft.query
        def read(self):
            return self.lines

    return Log


def test_a_synchronous_actor(create, store):
    log = create(make_log(), name="log")
    assert ray.get(log.write_and_die.remote("a")) == "the stored result"
    ray.get(log.fill.remote(3))
    assert [ray.get(each) for each in log.stream.remote("b", "c")] == [4, 5]
    ray.get(log.__ray_call__.remote(lambda self: self.lines.append("d")))

    other = create(make_log(), name="log", namespace="other/team")
    ray.get(other.write.remote("elsewhere"))
    reference = ray.put("a value")
    ray.get(log.hold.remote([reference, other]))
    restart(log)
    assert ray.get(log.use_held.remote()) == ("a value", ["elsewhere"])
    assert ray.get(log.ends.remote()) == ["a", "d"]
    assert {"log", "other\\/team/log"} <= {state.identity for state in list_states(store)}

    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(log.stop.remote())
    successor = create(rayraft.durable("lines", store="durable-store", key="log")(make_log()))
    assert ray.get(successor.read.remote()) == ["a", "filler", "filler", "b", "c", "d", "stopped"]


def make_gate():
    @rayraft.durable("entered", store="durable-store", key="gate", transient=["task"])
    class Gate:
        def __init__(self):
            self.entered = []

        async def enter(self, name, seconds=0):
            self.entered.append(name)
            await asyncio.sleep(seconds)

        async def enter_in_background(self, *names):
            async def later():
                for name in names:
                    await self.enter(name)
                rayraft.save(self)

            self.task = asyncio.create_task(later())

        async def stream(self, name):
            await self.enter(name)
            yield name

        @ray.method(concurrency_group="io")
        @rayraft.query
        def read(self):
            return [*self.entered]

    return Gate


def test_an_async_actor(create):
    gate = create(make_gate(), of_class={"concurrency_groups": {"io": 1}})
    waiting = gate.enter.remote("cancelled", 3600)
    until(lambda: ray.get(gate.read.remote()))
    ray.cancel(waiting)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(waiting)
    ray.get(gate.enter_in_background.remote("a", "a"))
    until(lambda: len(ray.get(gate.read.remote())) == 3)
    assert [ray.get(each) for each in gate.stream.remote("b")] == ["b"]

    rival = create(make_gate(), of_class={"concurrency_groups": {"io": 1}})
    assert ray.get(rival.read.remote()) == ["cancelled", "a", "a", "b"]
    with pytest.raises(rayraft.StaleFence, match=rival._actor_id.hex()):
        ray.get(gate.enter.remote("too late"))


def make_tally(key, **options):
    @rayraft.durable("count", store="durable-store", key=key, **options)
    class Tally:
        def __init__(self):
            self.count = 0

        def add(self):
            self.count += 1
            return self.count

        def __iadd__(self, amount):
            self.count += amount

        def stream(self):
            for _ in range(3):
                yield self.add()
            threading.Event().wait()

        def __ray_shutdown__(self):
            self.count += 100

    return Tally


def test_a_special_method_a_compiled_graph_and_an_interrupted_stream(create):
    tally = create(make_tally("tally"), max_concurrency=2)
    ray.get(tally.__iadd__.remote(10))
    stream = tally.stream.remote()
    assert [ray.get(next(stream)) for _ in range(3)] == [11, 12, 13]
    restart(tally)
    with pytest.raises(rayraft.CommandFailed, match="does not run again"):
        ray.get(next(stream))

    successor = create(make_tally("tally"))
    with InputNode() as amount:
        graph = successor.__iadd__.bind(amount).experimental_compile()
    try:
        for _ in range(2):
            # The actor imports PyTorch before its first read, which can outlast the default limit of ten seconds.
            graph.execute(1).get(timeout=-1)
        assert ray.get(create(make_tally("tally")).add.remote()) == 16
    finally:
        graph.teardown()


def test_a_clean_exit_saves_at_once(store):
    cls = ray.remote(num_cpus=0)(make_tally("leaving", save_every=3600))

    def saved_at():
        return next(state.saved_at for state in list_states(store) if state.identity == "leaving")

    tally = cls.remote()
    assert ray.get(tally.add.remote()) == 1
    before = saved_at()
    del tally
    until(lambda: saved_at() != before, "the last save")
    tally = cls.remote()
    assert ray.get(tally.add.remote()) == 102
    ray.wait([tally.__ray_terminate__.remote()])
    assert ray.get(cls.remote().add.remote()) in (103, 203)  # the hook runs after the caller has heard of the exit


def test_a_missing_store_stops_the_actor_with_the_remedy(create):
    cls = rayraft.durable("lines", store="absent", key="key")(make_log())
    with pytest.raises(ray.exceptions.RayActorError, match=r"rayraft.start\(rayraft.KeyValue, name='absent'"):
        ray.get(create(cls).read.remote())
