"""Scenarios for `test_garbage.py`. Freezing changes the whole process, and a trial measures all of it, so each
runs in its own.
"""

import gc
import os
import pickle
import sys
import threading
import weakref

import rayraft.replica.memory.heap as heap
from rayraft.replica.memory.forked import fork


class Ring:
    def __init__(self, size: int = 0) -> None:
        self.me, self.payload = self, b"x" * size


class NoisyRing(Ring):
    def __del__(self) -> None:
        os.write(1, b"finalized\n")


def finds_garbage() -> bool:
    has_found = bool(fork(heap.trial_collection, background=False).wait(60))
    # While the thread that reaps the child is in a collection of its own, Python skips those of this thread.
    for thread in set(threading.enumerate()) - {threading.current_thread()}:
        thread.join()
    return has_found


def no_collection_visits_a_growing_or_loading_state() -> None:
    visible = []
    gc.callbacks.append(lambda *_: visible.append(len(gc.get_objects())))
    state = pickle.loads(pickle.dumps([[number] for number in range(500_000)]))
    gc.callbacks.pop()
    assert heap.IS_INCREMENTAL or max(visible) < len(state) / 3
    assert not finds_garbage()


def young_cycles_need_no_full_collection() -> None:
    rings = weakref.WeakSet(Ring() for _ in range(200_000))
    if heap.IS_INCREMENTAL:
        heap.collect_young()
    assert len(rings) < 25_000


def frozen_cycles_are_found_and_freed(count: int, size: int) -> None:
    baseline = heap.HeapSize.measure()
    state = [Ring(size) for _ in range(count)]
    first = weakref.ref(state[0])
    heap.collect_young()
    assert heap.HeapSize.measure().has_outgrown(baseline)
    assert not finds_garbage()
    del state
    assert finds_garbage()
    assert first() is not None
    heap.collect_all()
    assert first() is None
    assert len(gc.get_objects()) < 1000, "the survivors are frozen again"


def only_the_node_runs_finalizers() -> None:
    state = [NoisyRing(), NoisyRing()]
    weakref.finalize(state[0], os.write, 1, b"finalized\n")
    heap.collect_young()
    del state
    assert not finds_garbage(), "a few cycles are not worth a pause"
    heap.collect_all()


if __name__ == "__main__":
    scenario, *arguments = sys.argv[1:]
    heap.start_freezing()
    globals()[scenario](*map(int, arguments))
