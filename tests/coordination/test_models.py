"""Structures against simple models of them: as the object sees them, and as threads and coroutines do."""

import asyncio
import pickle
import queue
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import rayraft
from rayraft.client.handle import Handle
from rayraft.client.waiting import SyncAndAsyncMethod
from rayraft.coordination.mailbox import Mailbox
from rayraft.machine.api.change_feed import decode_value
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import encode_call
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.ledgers import Ledger
from rayraft.machine.coordination.locks import LockState
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import pack_calls
from tests.coordination.seeded import check_model
from tests.coordination.support import Solo
from tests.machine.support import run
from tests.soak import Seeds
from tests.stateful import run_machine

PROCESSES = ("m/1/a", "m/2/b", "m/3/c")
SIZE = 3
IMMEDIATE_RETRIES = 2


class SemaphoreModel(RuleBasedStateMachine):
    """A semaphore and those who wait for it. The model is a list that is read from the beginning each time."""

    def __init__(self) -> None:
        super().__init__()
        APPLY_CONTEXT.time, APPLY_CONTEXT.bootstrap_time = 1_000, 0
        self.machine = ObjectMachine(Coordinator)
        self.line: list[tuple[str, int]] = []  # all who wait
        self.held: dict[str, int] = {}
        self.size, self.resized = SIZE, False
        self.tokens: list[int] = []
        self.last = 0
        self.seen = 0

    def teardown(self) -> None:
        APPLY_CONTEXT.time = None

    def told(self) -> list[tuple[str, Any]]:
        """Return what the object has told processes since the last time."""
        events = self.machine.services.feed.events_after(self.seen)
        self.seen = self.machine.services.feed.last_event_number
        return [tuple(decode_value(data)) for _, topic, data in events if data is not None and topic[0] == "@"]

    def expect(self, *quietly: str) -> None:
        """Let everybody in who can be let in, in order, and compare. ``quietly`` got the answer to their command."""
        granted = []
        while possible := [each for each in self.line if each[1] <= self.size]:
            ticket, amount = possible[0]
            if amount > self.size - sum(self.held.values()):
                break
            self.line.remove(possible[0])
            self.held[ticket] = amount
            granted.append(ticket)
        told = self.told()
        assert [ticket for ticket, _ in told] == [ticket for ticket in granted if ticket not in quietly]
        self.tokens += [token for _, token in told]
        assert self.tokens == sorted(set(self.tokens))

    @rule(process=st.sampled_from(PROCESSES), amount=st.integers(1, SIZE), wait=st.booleans())
    def acquire(self, process: str, amount: int, wait: bool) -> None:
        self.last += 1
        ticket = f"{process}#{self.last}"
        if amount > self.size:
            with pytest.raises(ValueError, match="nobody can have"):
                run(self.machine, "acquire", "semaphore/s", ticket, wait, size=SIZE, amount=amount)
            return
        token = run(self.machine, "acquire", "semaphore/s", ticket, wait, size=SIZE, amount=amount)
        if wait or token:
            self.line.append((ticket, amount))
        if token:
            self.tokens.append(token)
        self.expect(ticket)
        assert (ticket in self.held) == bool(token)

    @rule(size=st.integers(1, 2 * SIZE))
    def resize(self, size: int) -> None:
        run(self.machine, "resize", "semaphore/s", size)
        self.size, self.resized = size, True
        self.expect()

    @precondition(lambda self: self.held or self.line)
    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        ticket = data.draw(st.sampled_from([*self.held, *(ticket for ticket, _ in self.line)]))
        assert run(self.machine, "leave", ticket)
        assert not run(self.machine, "leave", ticket)
        self.held.pop(ticket, None)
        self.line = [each for each in self.line if each[0] != ticket]
        self.expect()

    @precondition(lambda self: self.held or self.line)
    @rule(data=st.data())
    def withdraw(self, data: st.DataObject) -> None:
        ticket = data.draw(st.sampled_from([*self.held, *(ticket for ticket, _ in self.line)]))
        assert run(self.machine, "withdraw", ticket) == (ticket not in self.held)
        self.line = [each for each in self.line if each[0] != ticket]
        self.expect()

    @rule(process=st.sampled_from(PROCESSES))
    def end(self, process: str) -> None:
        for number in self.machine.services.timers.timer_ids_for_exited_processes([process]):
            self.machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {})]))
        self.held = {ticket: amount for ticket, amount in self.held.items() if not ticket.startswith(process)}
        self.line = [each for each in self.line if not each[0].startswith(process)]
        self.expect()

    @invariant()
    def agrees(self) -> None:
        coordinator: Any = self.machine._object
        coordinator.check()
        self.machine.services.check()
        found = coordinator.look("semaphore/s")
        waiting = found["waiting"] if found else []
        assert waiting == [ticket.partition("#")[0] for ticket, _ in self.line]
        assert bool(found) == bool(self.held or self.line or self.resized)
        saved = pickle.loads(pickle.dumps(coordinator))
        assert saved.look("semaphore/s") == found
        saved.check()


Waiting = Callable[..., Any]


def in_thread(method: Waiting) -> Waiting:
    return method


def in_coroutine(method: Waiting) -> Waiting:
    def run_it(*args: Any, **kwargs: Any) -> Any:
        async def wait() -> Any:
            return await method.remote(*args, **kwargs)  # type: ignore[attr-defined]

        return asyncio.run(wait())

    return run_it if isinstance(method, SyncAndAsyncMethod) else method


@pytest.fixture(autouse=True)
def no_prefetching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether the end of a task brings the next one goes by the clock, which no model knows: see `test_tasks.py`."""
    monkeypatch.setattr("rayraft.coordination.tasks.PREFETCH_SECONDS", 0.0)


class Programs(RuleBasedStateMachine):
    """Two processes use a queue, a ledger, a lock and a latch. Nothing here waits for others."""

    way: ClassVar[Callable[[Waiting], Waiting]] = in_thread
    run: ClassVar[int] = 0

    def __init__(self) -> None:
        super().__init__()
        self.group = Solo()  # one per example: state that a failure leaves behind must not affect its replay
        self.group.stop_clock()  # so no backoff ends
        self.handles: list[Handle] = []
        self.failures = Counter[tuple[str, int]]()

    def teardown(self) -> None:
        for handle in self.handles:
            handle.close()
        self.group.end()

    @initialize()
    def begin(self) -> None:
        Programs.run += 1
        name = f"run {Programs.run}"
        self.names = [f"m/{Programs.run}/{place}" for place in range(2)]
        self.handles = [self.group.connect() for _ in self.names]
        for name_of_process, handle in zip(self.names, self.handles, strict=True):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("rayraft.coordination.mailbox.this_process", lambda name=name_of_process: name)
                Mailbox.for_handle(handle)
        self.jobs = [rayraft.Queue(handle, name, maxsize=3) for handle in self.handles]
        self.model: list[tuple[int, int]] = []  # value, attempts: in the order of the line
        self.turns: list[int] = []  # the values, in the order in which they last joined the end of the line
        self.taken: list[tuple[int, Any, int, int]] = []  # place, job, value, attempts
        self.next = 0
        self.work = [rayraft.Progress(handle, name, items=range(6)) for handle in self.handles]
        self.parts: list[tuple[int, Any]] = []
        self.todo, self.done = [*range(6)], set[int]()
        self.locks = [rayraft.Lock(handle, name) for handle in self.handles]
        self.holder: tuple[int, Any] | None = None

    def call(self, method: Waiting, *args: Any, **kwargs: Any) -> Any:
        return type(self).way(method)(*args, **kwargs)

    def fail(self, kind: str, item: int) -> bool:
        """Count a failed attempt, and return whether the item is retried without a backoff."""
        self.failures[kind, item] += 1
        return self.failures[kind, item] <= IMMEDIATE_RETRIES

    places = st.integers(0, 1)

    @rule(place=places)
    def put(self, place: int) -> None:
        if len(self.model) < 3:
            self.call(self.jobs[place].put, self.next, block=False)
            self.model.append((self.next, 0))
            self.turns.append(self.next)
            self.next += 1
        else:
            with pytest.raises(queue.Full):
                self.call(self.jobs[place].put, -1, block=False)

    @rule(place=places)
    def take(self, place: int) -> None:
        if not self.model:
            with pytest.raises(queue.Empty):
                self.call(self.jobs[place].take, block=False)
            return
        value, attempts = self.model.pop(0)
        job = self.call(self.jobs[place].take, block=False)
        assert (job.value, job.attempt) == (value, attempts + 1)
        self.taken.append((place, job, value, attempts + 1))

    @precondition(lambda self: self.taken)
    @rule(data=st.data(), well=st.booleans())
    def finish(self, data: st.DataObject, well: bool) -> None:
        one = data.draw(st.sampled_from(self.taken))
        self.taken.remove(one)
        _, job, value, attempts = one
        if well:
            assert self.call(job.done)
        else:
            job.requeue()
            self.model.append((value, attempts))
            self.turns.sort(key=lambda each: each == value)

    @rule(place=places)
    def work_on(self, place: int) -> None:
        if not self.todo:
            return  # it would wait for those that are under way
        part = self.call(self.work[place].take)
        assert part.key == self.todo.pop(0)
        self.parts.append((place, part))

    @precondition(lambda self: self.parts)
    @rule(data=st.data(), well=st.booleans())
    def end_part(self, data: st.DataObject, well: bool) -> None:
        one = data.draw(st.sampled_from(self.parts))
        self.parts.remove(one)
        _, part = one
        part.__exit__(None, None if well else RuntimeError(), None)
        if well:
            self.done.add(part.key)
        elif self.fail("part", part.key):
            self.todo.append(part.key)

    @rule(place=places)
    def lock(self, place: int) -> None:
        held = self.call(self.locks[place].acquire, blocking=False)
        assert (held is None) == (self.holder is not None)
        self.holder = self.holder or (place, held)

    @precondition(lambda self: self.holder)
    @rule()
    def unlock(self) -> None:
        assert self.holder is not None
        self.holder[1].release()
        self.holder = None

    @rule(place=places)
    def end_process(self, place: int) -> None:
        """The process is taken for dead: what it has goes to others."""
        for _, holding in [*self.parts, *((at, job) for at, job, _, _ in self.taken)]:
            assert not holding.lost.is_set()
        self.group.do(lambda: self.group.replica.processes_ended([self.names[place]]))
        self.group.do(lambda: self.group.replica.turn(self.group.now()))
        self.group.do(self.group.replica.timing.liveness.dead_processes.clear)
        self.model += [(value, tries) for at, _, value, tries in self.taken if at == place and self.fail("job", value)]
        self.model.sort(key=lambda job: self.turns.index(job[0]))
        self.taken = [one for one in self.taken if one[0] != place]
        self.todo += [part.key for at, part in self.parts if at == place and self.fail("part", part.key)]
        self.parts = [one for one in self.parts if one[0] != place]
        if self.holder is not None and self.holder[0] == place:
            self.holder = None

    @invariant()
    def agrees(self) -> None:
        if not hasattr(self, "model"):
            return
        for jobs in self.jobs:  # each process waits for what it has sent itself
            self.call(jobs.qsize)
        assert self.call(self.jobs[0].qsize) == len(self.model)
        assert self.call(self.jobs[1].taken) == len(self.taken)
        backing_off = sum(kind == "part" and count > IMMEDIATE_RETRIES for (kind, _), count in self.failures.items())
        counts = {"todo": len(self.todo) + backing_off, "doing": len(self.parts), "done": len(self.done)}
        assert self.call(self.work[0].counts) == counts
        assert self.call(self.locks[1].locked) == (self.holder is not None)
        self.group.do(lambda: self.group.object.check())


class Coroutines(Programs):
    way = in_coroutine


TestSemaphoreModel = SemaphoreModel.TestCase
TestSemaphoreModel.settings = settings(max_examples=60, stateful_step_count=30, deadline=None, derandomize=True)


@pytest.mark.long
@pytest.mark.parametrize("kind", [Programs, Coroutines])
def test_queue_progress_and_lock_clients_match_the_reference_model(kind: type[Programs], seeds: Seeds) -> None:
    check_model(kind, seeds(1, soak=4), examples=12, steps=25)


# --- the checks can fail ----------------------------------------------------------------------------------------------


def small_ones_overtake(patch: pytest.MonkeyPatch) -> None:
    enter = LockState.enter

    def mutant(self: LockState, ticket: str, wish: Any, wait: bool, desk: Any) -> int | None:
        waiting, self.waiting = self.waiting, {}
        token = enter(self, ticket, wish, wait, desk)
        if token is None:
            waiting[ticket] = wish
        self.waiting = waiting
        return token

    patch.setattr(LockState, "enter", mutant)


def a_part_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    def mutant(self: Ledger, ticket: str, desk: Any, *_: Any, **__: Any) -> None:
        if (part := self.doing.pop(ticket, None)) is not None:
            del self.away[part[0]]
        desk.end(ticket)

    patch.setattr(Ledger, "leave", mutant)


@pytest.mark.long
@pytest.mark.release
def test_semaphore_model_detects_a_planted_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    small_ones_overtake(monkeypatch)
    with pytest.raises(AssertionError):
        run_machine(SemaphoreModel, examples=3000, steps=30)


@pytest.mark.long
@pytest.mark.release
def test_queue_and_progress_client_model_detects_a_planted_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    a_part_is_forgotten(monkeypatch)
    with pytest.raises(AssertionError):
        run_machine(Programs, examples=2000, steps=30)
