"""A synchronous durable actor is linearizable while its processes are killed, paused and replaced."""

import contextlib
import itertools
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray

import rayraft
from rayraft.lab.history import Kind, Recording, Verdict, check
from rayraft.lab.history.models import KeyValueEntry, with_initial
from tests.support import HANG_TIMEOUT, until

CALLERS = 4
KILLS = 3  # of each of the two actors
INCREMENTS_BETWEEN_FAULTS = 30


def make_counter():
    @ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
    @rayraft.durable("tickets", store="history-store", key="counter")
    class Counter:
        def __init__(self):
            self.tickets = []

        def increment(self, ticket):
            self.tickets.append(ticket)
            return len(self.tickets)

        def increment_and_pause(self, ticket, marker):
            """Stop between the change and its commit. The signal goes to this thread, so that it stops at once."""
            self.increment(ticket)
            marker.touch()
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)

        def read(self):
            return len(self.tickets)

        @rayraft.query
        def query(self):
            return len(self.tickets)

    return Counter


def get(reference):
    return ray.get(reference, timeout=HANG_TIMEOUT)


def process_of(actor):
    return get(actor.__ray_call__.remote(lambda _: os.getpid()))


class Callers:
    """Threads that increment and read, until they are stopped or their actor is fenced."""

    def __init__(self):
        self.recording = Recording(time.monotonic_ns)
        self.acknowledged = []
        self._pool = ThreadPoolExecutor(2 * CALLERS)
        self._threads = []
        self._stopping = threading.Event()

    def start(self, actor):
        for _ in range(CALLERS):
            self._threads.append(self._pool.submit(self._call, actor, len(self._threads)))

    def _call(self, actor, client):
        methods = itertools.cycle(("increment", "read", "increment", "query"))
        while not self._stopping.is_set():
            method = next(methods)
            is_write = method == "increment"
            ticket = self.recording.begin(client, Kind.INCREMENT if is_write else Kind.READ, "counter", 1)
            try:
                value = get(actor.increment.remote(ticket) if is_write else getattr(actor, method).remote())
            except rayraft.StaleFence:
                self.recording.drop(ticket)
                return "fenced"
            self.recording.end(ticket, value)
            if is_write:
                self.acknowledged.append(ticket)
        return "stopped"

    def wait_for_progress(self):
        goal = len(self.acknowledged) + INCREMENTS_BETWEEN_FAULTS
        until(lambda: len(self.acknowledged) >= goal, "further increments")

    def stop(self):
        """Return how each thread has ended."""
        self._stopping.set()
        self._pool.shutdown()
        return [thread.result() for thread in self._threads]


def kill_repeatedly(actor, callers):
    for _ in range(KILLS):
        callers.wait_for_progress()
        pid = process_of(actor)
        os.kill(pid, signal.SIGKILL)
        until(lambda pid=pid: process_of(actor) != pid, "the restart")
    callers.wait_for_progress()


def test_a_history_with_kills_and_a_paused_process_is_linearizable(start_group, tmp_path):
    start_group(rayraft.KeyValue, "history-store", nodes=1)
    counter = make_counter()
    callers = Callers()
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(callers.stop)
        old = counter.remote()
        cleanup.callback(ray.kill, old)
        callers.start(old)
        kill_repeatedly(old, callers)

        # Ray restarts an actor only once its process is dead, so a second actor replaces the paused one.
        paused = process_of(old)
        marker = tmp_path / "pausing"
        late = old.increment_and_pause.remote("late", marker)
        until(marker.exists, "the pause")
        try:
            new = counter.remote()
            cleanup.callback(ray.kill, new)
            callers.start(new)
            callers.wait_for_progress()
        finally:
            os.kill(paused, signal.SIGCONT)
        with pytest.raises(rayraft.StaleFence):
            get(late)

        kill_repeatedly(new, callers)
        assert callers.stop() == ["fenced"] * CALLERS + ["stopped"] * CALLERS
        applied = get(new.__ray_call__.remote(lambda self: self.tickets))

    assert sorted(applied) == sorted(callers.acknowledged)
    report = check(callers.recording.history(), with_initial(KeyValueEntry(), 0))
    assert report.verdict is Verdict.LINEARIZABLE, report.explain()
