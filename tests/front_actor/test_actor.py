"""`as_actor` behaves like a Ray actor, and applies each command once if Ray is told to retry it."""

import dataclasses
import math
import os
import pickle
import signal
import sys

import msgspec
import pytest
import ray
from ray.util import ActorPool

import rayraft
from rayraft.client.results import Packet
from rayraft.gateway.actor import RayDirectory
from rayraft.gateway.protocol import Description, Target
from tests.support import HANG_TIMEOUT


def pid_of(actor):
    return ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))


def test_actor_forwards_calls_once_across_its_own_restart(start_shared):
    @dataclasses.dataclass
    class Receipt:
        position: int

    class Rejected(Exception):
        pass

    class Journal:
        def __init__(self):
            self.items = []

        @rayraft.command
        def append(self, item):
            self.items.append(item)
            return len(self.items)

        @rayraft.query
        def receipt(self, *, item):
            if item not in self.items:
                raise Rejected(item)
            return Receipt(self.items.index(item))

        @ray.method(num_returns=2)
        @rayraft.query
        def ends(self):
            return Receipt(0), len(self.items)

        @rayraft.query
        def receipts(self):
            return [Receipt(0), Receipt(1)]

        @rayraft.query
        def peek(self):
            self.items[0] = "peeked"
            return self.items[0]

        @rayraft.query
        def read(self):
            return self.items

    handle = start_shared(Journal, "front-serial", nodes=1)
    actor = rayraft.as_actor(handle, name="front-serial-actor", max_task_retries=-1)
    assert ray.get([actor.append.remote(ray.put(item)) for item in range(50)]) == [*range(1, 51)]
    assert ray.get(ray.get_actor("front-serial-actor").receipt.remote(item=3)) == Receipt(3)
    with pytest.raises(Rejected):
        ray.get(actor.receipt.remote(item=-1))

    pid, pending = pid_of(actor), [actor.append.remote(item) for item in range(50, 400)]
    ray.wait(pending, num_returns=20)
    os.kill(pid, signal.SIGKILL)
    assert sorted(ray.get(pending)) == [*range(51, 401)]
    assert sorted(handle.read()) == [*range(400)]
    pool = ActorPool([actor, rayraft.as_actor(handle)])
    assert sorted(pool.map(lambda each, item: each.append.remote(item), range(4))) == [401, 402, 403, 404]

    assert ray.get(actor.peek.remote()) == handle.read()[0] == "peeked"
    assert "so they run as commands: peek" in repr(handle.cluster.status())
    assert ray.get([*actor.ends.remote()]) == [Receipt(0), 404]

    assert ray.get(actor.receipts.options(num_returns=2).remote()) == [Receipt(0), Receipt(1)]
    assert ray.get(actor.receipts.remote()) == [Receipt(0), Receipt(1)]

    description = RayDirectory().describe(Target("front-serial", ""))  # a gateway's clients accept no count in it
    assert "ends" in msgspec.msgpack.decode(msgspec.msgpack.encode(description), type=Description).methods

    for wrong in (Journal, handle.options(idempotency_key="key"), handle.options(chunked=True)):
        with pytest.raises(rayraft.BadConfiguration, match="as_actor"):
            rayraft.as_actor(wrong)


@pytest.fixture(scope="module")
def mailbox(start_shared):
    class Mailbox:
        def __init__(self):
            self.items = []

        @rayraft.command
        async def put(self, item):
            self.items.append(item)

        @rayraft.command(when=lambda self: self.items)
        async def take(self):
            return self.items.pop()

        @rayraft.command
        def take_all(self):
            items = self.items
            self.items = []
            return items

        @rayraft.query(when=lambda self: self.items)
        def is_filled(self):
            return True

        @rayraft.command
        def leave(self):
            sys.exit(1)

    return start_shared(Mailbox, "front-waiting", nodes=1)


def test_by_default_calls_keep_their_order_and_are_not_retried(mailbox):
    actor = rayraft.as_actor(mailbox)
    pid = pid_of(actor)
    with pytest.raises(rayraft.CommandFailed, match="SystemExit"):
        ray.get(actor.leave.remote(), timeout=HANG_TIMEOUT)
    assert pid_of(actor) == pid
    with pytest.raises(rayraft.BadCall, match="front-waiting"):
        actor.take.remote()

    for item in range(50):
        actor.put.remote(ray.put(item))
    assert ray.get(actor.take_all.remote()) == [*range(50)]

    os.kill(pid, signal.SIGSTOP)
    unanswered = actor.put.remote("never")
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(unanswered, timeout=HANG_TIMEOUT)
    assert ray.get(actor.take_all.options(max_task_retries=-1).remote(), timeout=HANG_TIMEOUT) == []


def test_waiting_queries_leave_a_thread_for_the_call_that_wakes_them(mailbox):
    actor = rayraft.as_actor(mailbox, max_concurrency=3)
    watchers = [actor.is_filled.remote() for _ in range(5)]
    refused, waiting = ray.wait(watchers, num_returns=3, timeout=HANG_TIMEOUT)
    for call in refused:
        with pytest.raises(rayraft.Overloaded, match="max_concurrency"):
            ray.get(call)
    actor.put.remote("item")
    assert ray.get(waiting, timeout=HANG_TIMEOUT) == [True, True]
    assert mailbox.take() == "item"


def test_calls_wait_for_a_stopped_group_and_fail_if_it_is_replaced(start_group, tmp_path):
    def start(**options):
        return start_group(rayraft.KeyValue, "front-stopped", nodes=1, supervise=False, **options)

    (handle := start()).cluster.shutdown()
    actor, impatient = rayraft.as_actor(handle), rayraft.as_actor(handle.options(timeout=0.5))
    counts = [actor.increment.remote("count") for _ in range(3)]
    with pytest.raises(rayraft.NoSuchGroup):
        ray.get(impatient.increment.remote("count"))
    handle = start()
    assert ray.get(counts) == [1, 2, 3]

    handle.cluster.shutdown()
    calls = [actor.increment.remote("count"), actor.get.remote("count")]
    other = start(data_dir=tmp_path / "other")
    for call in [*calls, impatient.get.remote("count")]:
        with pytest.raises(rayraft.WrongGroup, match=r"ray\.kill"):
            ray.get(call, timeout=HANG_TIMEOUT)
    assert other.get("count") is None


@pytest.fixture(scope="module")
def slot(start_shared):
    @ray.remote
    class Slot:
        def __init__(self):
            self.attempts = 0

        @rayraft.command
        def take(self, after):
            self.attempts += 1
            if self.attempts <= after:
                raise KeyError("taken")
            attempts = self.attempts
            self.attempts = 0
            return attempts

        @ray.method(retry_exceptions=True, max_task_retries=1)
        @rayraft.command
        def take_patiently(self, after):
            return self.take(after)

        @ray.method(retry_exceptions=[KeyError])
        @rayraft.command
        def share(self):
            return {"reference": [ray.put(1)], "value": 2}

        @rayraft.query
        def shared(self):
            return ray.put(1)

    return start_shared(Slot, "front-slot", nodes=1)


@pytest.fixture(scope="module")
def slot_actor(slot):
    return rayraft.as_actor(slot, name="front-slot-actor")


def test_retry_exceptions_runs_the_command_again(slot_actor):
    assert ray.get(slot_actor.take.options(retry_exceptions=True, max_task_retries=1).remote(1)) == 2
    with pytest.raises(KeyError):
        ray.get(slot_actor.take_patiently.remote(10))
    assert ray.get(slot_actor.take.remote(0)) == 3  # the decorator allows one retry


def test_options_that_cannot_be_honored_are_refused_or_reported(slot, slot_actor, caplog):
    assert rayraft.as_actor(slot, name="front-slot-actor", get_if_exists=True) == slot_actor
    assert "ignores @ray.method(retry_exceptions=[<class 'KeyError'>]) on share()" in caplog.text
    for actor in (slot_actor, pickle.loads(ray.cloudpickle.dumps(slot_actor))):
        with pytest.raises(rayraft.BadConfiguration, match="concurrency_group"):
            actor.take.options(concurrency_group="io").remote(0)


def test_a_returned_reference_is_refused_when_it_is_used(slot, slot_actor):
    direct = slot.share()
    forwarded = ray.get(slot_actor.share.remote())
    assert direct["value"] == forwarded["value"] == 2
    for reference in [
        *direct["reference"],
        *forwarded["reference"],
        slot.shared(),
        ray.get(slot_actor.shared.remote()),
    ]:
        with pytest.raises(rayraft.BadCall, match="Return the value"):
            ray.get(reference, timeout=HANG_TIMEOUT)


def test_get_accepts_what_ray_get_accepts(slot):
    one = ray.put("one")
    assert rayraft.get(one) == "one"
    assert rayraft.get([one, one], timeout=HANG_TIMEOUT) == ["one", "one"]
    assert rayraft.get([one, slot.take.remote(0), one], timeout=HANG_TIMEOUT) == ["one", 1, "one"]
    assert rayraft.get([]) == []

    never = ray.remote(lambda: None).options(resources={"missing": 1}).remote()
    unanswered = Packet().add(b"call", math.inf)
    for late in (never, [one, never], [slot.take.remote(0), never], [one, unanswered], unanswered):
        with pytest.raises(ray.exceptions.GetTimeoutError) as caught:
            rayraft.get(late, timeout=0.01)
        assert isinstance(caught.value, rayraft.CommandTimeout)
        assert type(pickle.loads(pickle.dumps(caught.value))) is rayraft.CommandTimeout
    ray.cancel(never)
