"""What a durable actor's state keeps through a restart, what is refused, and what a save costs."""

import asyncio
import collections
import dataclasses
import enum
import gc
import io
import logging
import pickle
import queue
import random
import threading
import tracemalloc
import weakref
from functools import partial

import cloudpickle
import numpy as np
import pytest

import rayraft
from rayraft.durable_actors.out_of_band import SplittingSink, loaders
from rayraft.durable_actors.script_classes import ScriptClasses
from rayraft.durable_actors.values import Codec, Pickled
from rayraft.durable_actors.waitables import take_over_waiters
from rayraft.machine.pickling.unpickling import ClassMappingUnpickler

UNSET = object()
LARGE = 1 << 20


class Actor:
    def fee(self):
        return 100 if self.best is UNSET else 0


def save(codec, **values):
    """Return what the store would have."""
    pickled = codec.dump_state(values)
    codec.check_loads(pickled)
    constants = {name: partial(bytes, fetch()) for name, fetch in pickled.constants.items()}
    return Pickled(pickled.stream, [memoryview(bytearray(each)) for each in pickled.buffers], constants)


def codec_for(actor=None):
    return Codec(actor or Actor(), ScriptClasses())


def restarted(**values):
    return codec_for().load_state(save(codec_for(), **values))


class Lru(collections.OrderedDict):
    def __init__(self, maxsize=2):
        self.maxsize = maxsize
        super().__init__()

    def __setitem__(self, key, value):
        super().__setitem__(key, value)
        if len(self) > self.maxsize:
            self.popitem(last=False)


@dataclasses.dataclass
class Link:
    next: object = None


class Color(enum.Enum):
    RED = 1


def test_common_values_come_back_equal():
    cache = Lru(100)
    cache.update(dict.fromkeys(range(50)))
    values = {
        "cache": cache,
        "recent": collections.deque([1, 2], 5),
        "counts": collections.Counter("aab"),
        "nested": collections.defaultdict(lambda: collections.defaultdict(int), a={}),
        "log": logging.getLogger("an actor"),
        "record": Link(Color.RED),
        "text": "é" * LARGE,
        "long": [[str(n) for n in range(500)], dict.fromkeys(range(500))],
    }
    assert restarted(**values) == values


def test_views_sentinels_and_generators_keep_working():
    flat, scores, rng = np.zeros(LARGE), {"a": 1}, random.Random(1)
    state = restarted(flat=flat, part=flat[:2], scores=scores, names=scores.keys(), best=UNSET, rng=rng)
    state["flat"] += 1
    state["scores"]["b"] = 2
    assert (state["part"].tolist(), [*state["names"]], state["best"]) == ([1, 1], ["a", "b"], UNSET)
    assert state["rng"].random() == rng.random()


REMOVED = "<removed task>"


@pytest.mark.parametrize("data", [b"", bytes(LARGE)], ids=["small", "large"])
def test_a_string_constant_keeps_its_identity_in_every_save(data):
    class Tasks:
        def is_removed(self, task):
            return task is REMOVED

    codec = codec_for(Tasks())
    for _ in range(2):
        state = codec_for(Tasks()).load_state(save(codec, tasks=[REMOVED, REMOVED.encode().decode()], data=data))
        assert [*map(Tasks().is_removed, state["tasks"])] == [True, False]
        assert state["data"] == data


def test_weak_references_follow_their_referent():
    link = Link()
    state = restarted(link=link, proxy=weakref.proxy(link), index=weakref.WeakValueDictionary(a=link))
    state["link"].next = 1
    assert (state["proxy"].next, state["index"]["a"].next) == (1, 1)


def test_a_long_chain_is_saved():
    head = None
    for _ in range(3000):
        head = Link(head)
    link, length = restarted(head=head, data=bytes(LARGE))["head"], 0
    while link is not None:
        link, length = link.next, length + 1
    assert length == 3000


@pytest.mark.parametrize("dump", [cloudpickle.dumps, None], ids=["as 1.3 did", "now"])
def test_a_stored_method_runs_the_code_of_the_loading_class(dump):
    class Old:
        def fee(self):
            return 100

        def __reduce__(self):
            return rayraft.durable_actors.values.the_actor, ()

    class New:
        def fee(self):
            return 1

    old = Old()
    stored = Pickled(dump({"callback": old.fee})) if dump else save(codec_for(old), callback=old.fee)
    assert codec_for(New()).load_state(stored)["callback"]() == 1


# --- costs ------------------------------------------------------------------------------------------------------------


class Patched:
    """Needs a trial load at each change."""

    loads = 0

    def __init__(self, data):
        self.data = data

    def __setstate__(self, state):
        vars(self).update(state)
        Patched.loads += 1


def test_large_buffers_are_not_copied_by_a_dump_or_a_trial():
    values = {"all": Patched([np.ones(LARGE), np.ones((1024, 1024), order="F"), bytes(LARGE), bytearray(LARGE)])}
    codec, loads = codec_for(), Patched.loads
    tracemalloc.start()
    try:
        codec.check_loads(pickled := codec.dump_state(values))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(pickled.buffers), Patched.loads) == (4, loads + 1)
    assert peak < LARGE // 2
    loaded = restarted(**values)["all"].data
    assert [*map(type, loaded)] == [np.ndarray, np.ndarray, bytes, bytearray]
    assert loaded[0].flags.owndata
    assert loaded[1].flags.f_contiguous
    assert loaded[1].all()


def test_a_save_leaves_the_buffers_free_to_grow():
    array, data = np.ones(LARGE), bytearray(LARGE)
    gc.disable()
    try:
        save(codec_for(), both=Patched([array, data]))
        array.resize(LARGE + 1)
        data.append(1)
    finally:
        gc.enable()
    assert len(array) == len(data) == LARGE + 1


@pytest.mark.parametrize("pickler", [pickle.Pickler, pickle._Pickler])
@pytest.mark.parametrize("size", [0, 65_535, 65_536, 200_000])
def test_payloads_that_look_like_opcodes_are_split_correctly(pickler, size):
    frame = pickle.FRAME + (size or 9).to_bytes(8, "little")
    value = [frame.ljust(size), bytearray(frame.ljust(size)), None, "B" * size, [*range(size)], b"B" * size]
    for each in value, *value:
        pickler(sink := SplittingSink(), 5).dump(each)
        assert ClassMappingUnpickler(io.BytesIO(b"".join(sink.parts)), loaders(sink.buffers).get).load() == each


def test_an_append_leaves_the_bytes_of_other_records_alone():
    values = {name: [{name + "_step": n, "link": Link()} for n in range(5000)] for name in ("first", "second")}
    codec = codec_for()
    before = codec.dump_state(values).stream
    assert codec.dump_state(values).stream == before
    values["first"].append({"first_step": -1})
    after = codec.dump_state(values).stream
    assert after.startswith(before[: len(before) // 3])
    assert after.endswith(before[-len(before) // 3 :])
    assert restarted(**values) == values


def test_plain_instances_are_tried_only_once(monkeypatch):
    codec = codec_for()
    save(codec, items=[Link(), Color.RED, np.ones(3), collections.deque()])
    monkeypatch.setattr(codec, "_load_copy", None)
    assert save(codec, items=[Link(1), Color.RED, np.ones(4), collections.deque([1])])


# --- refusals ---------------------------------------------------------------------------------------------------------


class Picky(Patched):
    def __setstate__(self, state):
        if state["data"] is None:
            raise ValueError("no data")


def test_a_state_that_stops_loading_is_refused():
    codec = codec_for()
    save(codec, fine=1, picky=Picky(1))
    with pytest.raises(rayraft.BadCall, match=r"'picky' of Actor can be pickled but not unpickled.*in __setstate__"):
        save(codec, fine=1, picky=Picky(None))


@pytest.mark.parametrize("value", [(n for n in ()), threading.Thread(), threading.Semaphore(), memoryview(b"a")])
def test_a_refusal_names_the_path(value):
    parent = Link()
    parent.next = {"up": parent, "heat": Link(value)}
    with pytest.raises(rayraft.BadCall, match=r"self\.arrays\.next\['heat'\]\.next .*transient="):
        restarted(fine=1, arrays=parent)


class Meddling:
    def __init__(self, actor):
        self.array, self.data, self.actor = np.zeros(LARGE), bytearray(LARGE), actor

    def __setstate__(self, state):
        state["array"][0] = state["data"][0] = 1
        state["actor"].was_touched = True


def test_a_trial_changes_nothing_that_is_live():
    meddling = Meddling(actor := Actor())
    save(codec_for(actor), meddling=meddling)
    assert (meddling.array[0], meddling.data[0], vars(actor)) == (0, 0, {})


# --- waiting ----------------------------------------------------------------------------------------------------------


def test_what_tasks_wait_for_keeps_its_lasting_content():
    async def hold(guard):
        async with guard:
            await asyncio.Event().wait()

    async def use_and_save():
        event, done, lock, condition = asyncio.Event(), asyncio.Event(), asyncio.Lock(), asyncio.Condition()
        permits, jobs = asyncio.Semaphore(3), asyncio.Queue(2)
        done.set()
        codec = codec_for()
        save(codec, permits=permits)
        codec.finish_starting()
        await permits.acquire()
        jobs.put_nowait("taken")
        jobs.get_nowait()
        work = [event.wait(), *map(jobs.put, "abc"), *map(hold, [lock, condition, permits] * 3)]
        tasks = [*map(asyncio.create_task, work)]
        await asyncio.sleep(0)
        stored = save(codec, all=[event, done, lock, condition, permits, jobs])
        assert not tasks[0].done()
        return stored

    async def use_again(event, done, lock, condition, permits, jobs):
        assert (event.is_set(), done.is_set(), lock.locked(), permits._value) == (False, True, False, 3)
        async with condition:
            condition.notify_all()
        for expected in "ab":
            assert jobs.get_nowait() == expected
            jobs.task_done()
        await asyncio.wait_for(jobs.join(), 5)

    asyncio.run(use_again(*codec_for().load_state(asyncio.run(use_and_save()))["all"]))


def test_a_thread_that_waits_for_the_constructors_queue_gets_the_stored_items():
    jobs, lock = queue.PriorityQueue(), threading.RLock()
    jobs.put(2)
    jobs.put(1)
    with lock:
        state = restarted(jobs=jobs, lock=lock, stop=threading.Event())
    initial, got = queue.PriorityQueue(), []
    worker = threading.Thread(target=lambda: got.extend(initial.get() for _ in range(3)), daemon=True)
    worker.start()
    take_over_waiters(initial, state["jobs"])
    state["jobs"].put(3)
    worker.join(10)
    assert (got, state["stop"].wait(0), state["lock"]._is_owned()) == ([1, 2, 3], False, False)


# --- libraries --------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_training_continues_as_if_there_had_been_no_restart():
    torch = pytest.importorskip("torch")

    def train(model, optimizer, scheduler):
        model(torch.ones(256)).sum().backward()
        optimizer.step()
        scheduler.step()
        return model[0].weight.sum().item(), scheduler.get_last_lr()

    model = torch.nn.Sequential(torch.nn.Linear(256, 256), torch.nn.Linear(256, 1))
    optimizer = torch.optim.Adam(model.parameters())
    values = {"model": model, "optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1)}
    train(**values)
    buffers = codec_for().dump_state(values).buffers
    assert len(buffers) == 4  # the large weights, their gradient and two moments
    assert np.frombuffer(buffers[0], "B").ctypes.data == model[0].weight.data_ptr()
    state = restarted(**values)
    assert train(**state) == train(**values)


@pytest.mark.long
def test_the_columns_of_a_data_frame_are_buffers():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": np.arange(LARGE), "b": np.ones(LARGE)})
    stored = save(codec_for(), frame=frame)
    assert len(stored.stream) < 10_000
    loaded = codec_for().load_state(stored)["frame"]
    assert loaded.equals(frame)
    loaded.loc[0, "a"] = 7
    assert loaded["a"][0] == 7
