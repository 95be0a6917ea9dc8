"""Queues and ledgers against simple models of them: work that fails, rests, is set aside, tried again and dropped."""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from rayraft.machine.api.change_feed import decode_value
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import encode_call
from rayraft.machine.coordination import ledgers, retries
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import pack_calls
from tests.coordination.seeded import check_model
from tests.machine.support import ask, restored, run, saved
from tests.soak import Seeds

PROCESSES = ("m/1/a", "m/2/b")
FAILURE_LIMIT = 2
RESTS = [*(0.25 * 2**number for number in range(12)), *[600] * 100]  # in seconds, after each failure
WAITS, RESTING, ASIDE, TAKEN = "waits", "resting", "aside", "taken"


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let one failure be several, and two be many."""
    monkeypatch.setattr(retries, "AT_ONCE", 0)
    monkeypatch.setattr(ledgers, "PATIENCE", FAILURE_LIMIT)


@dataclass(eq=False)
class Item:
    """A job or a part. ``place`` is where it stands in line."""

    name: Any
    place: float
    lists: dict[str, float] = field(default_factory=dict)  # of a part: its places on its lists
    state: str = WAITS
    start_count: int = 0
    failures: int = 0
    until: float = 0.0
    turn: int = 0  # of rests that end at the same time, the one that began first ends first


@dataclass
class Asking:
    ticket: str
    limit: int
    items: str | None = None


class Model(RuleBasedStateMachine):
    """What both have in common. The model is a list that is read from the beginning each time."""

    name = ""
    restored: ClassVar[set[bytes]] = set()

    def __init__(self) -> None:
        super().__init__()
        APPLY_CONTEXT.time, APPLY_CONTEXT.bootstrap_time = 1_000, 0
        self.machine = ObjectMachine(Coordinator)
        self.there: list[Item] = []
        self.has: dict[str, tuple[Item, int]] = {}  # by ticket, with the limit of its worker
        self.line: list[Asking] = []
        self.last = self.places = self.seen = 0

    def teardown(self) -> None:
        APPLY_CONTEXT.time = None

    @property
    def now(self) -> float:
        assert APPLY_CONTEXT.time is not None
        return APPLY_CONTEXT.time / 1000

    def new_ticket(self, process: str) -> str:
        self.last += 1
        return f"{process}#{self.last}"

    def new_place(self) -> int:
        self.places += 1
        return self.places

    def rank(self, item: Item, asking: Asking) -> Any:
        """Return where an item stands in line for a worker; None if it is not for that one."""
        return item.place

    def hopeless(self, asking: Asking) -> bool:
        """Whether who asks is told that there will be nothing."""
        return False

    def given(self, item: Item) -> list[Any]:
        raise NotImplementedError

    def expect(self, quietly: str = "") -> Any:
        """Hand out what there is, and compare. Return the answer to the ticket that is not told of it."""
        answers: dict[str, Any] = {}
        for asking in [*self.line]:
            waiting = [item for item in self.there if item.state == WAITS]
            if fitting := [(rank, item) for item in waiting if (rank := self.rank(item, asking)) is not None]:
                _, item = min(fitting, key=lambda each: each[0])
                item.state, item.start_count = TAKEN, item.start_count + 1
                self.has[asking.ticket] = item, asking.limit
                answers[asking.ticket] = self.given(item)
            elif self.hopeless(asking):
                answers[asking.ticket] = False
            else:
                continue
            self.line.remove(asking)
        events = self.machine.services.feed.events_after(self.seen)
        self.seen = self.machine.services.feed.last_event_number
        told = [decode_value(data) for _, _, data in events if data is not None]
        assert {ticket: answer for ticket, answer in told if answer is not None} == {
            ticket: answer for ticket, answer in answers.items() if ticket != quietly
        }
        return answers.get(quietly)

    def fail(self, ticket: str) -> None:
        item, limit = self.has.pop(ticket)
        item.failures += 1
        if limit and item.failures >= limit:
            item.state, item.turn = ASIDE, self.new_place()
        elif rest := RESTS[item.failures - 1]:
            item.state, item.until, item.turn = RESTING, self.now + rest, self.new_place()
        else:
            self.come_back(item)

    def come_back(self, item: Item) -> None:
        item.state = WAITS

    def be_first(self, item: Item) -> None:
        """Do nothing: a job has kept its place."""

    def rested(self) -> None:
        resting = [item for item in self.there if item.state == RESTING]
        for item in sorted(resting, key=lambda each: (each.until, each.turn)):
            if item.until <= self.now:
                self.come_back(item)
                if item.failures:
                    item.place = self.new_place()

    @precondition(lambda self: self.has)
    @rule(data=st.data(), how=st.sampled_from(["finish", "fail", "fail", "leave", "put_back"]))
    def end(self, data: st.DataObject, how: str) -> None:
        ticket = data.draw(st.sampled_from([*self.has]))
        assert run(self.machine, how, ticket, *(["it broke"] if how == "fail" else []))
        if how == "fail":
            self.fail(ticket)
        else:
            item, _ = self.has.pop(ticket)
            if how == "finish":
                self.is_done(item)
            else:
                item.start_count -= how == "put_back"
                self.come_back(item)
                if how == "put_back":
                    self.be_first(item)
        self.expect()

    def is_done(self, item: Item) -> None:
        self.there.remove(item)

    @rule(process=st.sampled_from(PROCESSES))
    def end_process(self, process: str) -> None:
        for number in self.machine.services.timers.timer_ids_for_exited_processes([process]):
            self.machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {})]))
        self.line = [asking for asking in self.line if not asking.ticket.startswith(process)]
        for ticket in [ticket for ticket in self.has if ticket.startswith(process)]:
            self.fail(ticket)
            self.expect()

    @rule(seconds=st.sampled_from([0.31, 0.31, 5.3, 701.7]))
    def pass_time(self, seconds: float) -> None:
        assert APPLY_CONTEXT.time is not None
        APPLY_CONTEXT.time += int(seconds * 1000)
        while due := self.machine.services.timers.due_timer_ids(APPLY_CONTEXT.time):
            self.machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {}) for number in due]))
        self.rested()
        self.expect()

    @rule(data=st.data(), everything=st.booleans())
    def retry(self, data: st.DataObject, everything: bool) -> None:
        failed = [item for item in self.there if item.state == ASIDE or (item.state == RESTING and item.failures)]
        failed.sort(key=lambda item: (item.state != ASIDE, item.turn))  # each kind returns in the order of its failures
        if not everything:
            failed = [data.draw(st.sampled_from(failed))] if failed else []
        if failed:
            assert run(self.machine, "retry", self.name, [] if everything else [failed[0].name]) == len(failed)
        for item in failed:
            item.failures = 0
            self.come_back(item)
        self.expect()

    @precondition(lambda self: self.there)
    @rule(data=st.data())
    def drop(self, data: st.DataObject) -> None:
        item = data.draw(st.sampled_from(self.there))
        assert run(self.machine, "drop", self.name, [item.name, "nobody"]) == 1
        self.has = {ticket: held for ticket, held in self.has.items() if held[0] is not item}
        self.dropped(item)
        self.expect()

    def dropped(self, item: Item) -> None:
        self.there.remove(item)

    def survives(self) -> None:
        if (state := saved(self.machine)) not in self.restored:  # many states come again and again
            assert restored(Coordinator, state).digest() == self.machine.digest()
            self.restored.add(state)

    @invariant()
    def agrees(self) -> None:
        coordinator: Any = self.machine._object
        coordinator.check()
        self.machine.services.check()
        self.survives()
        found = ask(self.machine, "failed", self.name).get(self.name, [])
        expected = {item.name: item for item in self.there if item.state in (RESTING, ASIDE) and item.failures}
        assert {name: times for name, _, times, *_ in found} == {name: item.failures for name, item in expected.items()}
        for name, *_, rests in found:
            item = expected[name]
            assert rests == (None if item.state == ASIDE else pytest.approx(item.until - self.now, abs=0.002))
        for ticket, (item, _) in self.has.items():
            assert ask(self.machine, "answers", [ticket]) == {ticket: self.given(item)}


class Queues(Model):
    """Jobs, some with an id of their own, some that begin later."""

    name = "queue/q"

    def __init__(self) -> None:
        super().__init__()
        self.past: set[str] = set()

    def given(self, item: Item) -> list[Any]:
        return [f"value of {item.name}", item.start_count, item.name]

    def is_done(self, item: Item) -> None:
        super().is_done(item)
        if isinstance(item.name, str):
            self.past.add(item.name)

    @property
    def next_number(self) -> int:
        """What a job without an id is called. An empty queue is forgotten, and its numbers with it."""
        jobs = self.machine._object._places.get(self.name)  # type: ignore[attr-defined]
        return 1 if jobs is None else jobs.last + 1

    @rule(ids=st.none() | st.lists(st.sampled_from("abc"), min_size=1, max_size=3), later=st.booleans())
    def put(self, ids: list[str] | None, later: bool) -> None:
        ticket, delay = self.new_ticket(PROCESSES[0]), 3.0 * later
        known = self.past | {item.name for item in self.there}
        names: list[Any] = [*dict.fromkeys(name for name in ids if name not in known)] if ids else [self.next_number]
        values = [f"value of {name}" for name in ids or names]
        answer = run(self.machine, "put", self.name, ticket, values, ids=ids or (), delay=delay)
        assert answer == ([len(names)] if ids else True)
        for name in names:
            state = RESTING if later else WAITS
            self.there.append(Item(name, self.new_place(), state=state, until=self.now + delay))
        self.expect()

    @rule(process=st.sampled_from(PROCESSES), wait=st.booleans(), limit=st.sampled_from([0, 0, 2]))
    def take(self, process: str, wait: bool, limit: int) -> None:
        ticket = self.new_ticket(process)
        found = run(self.machine, "take", self.name, ticket, wait, attempts=limit)
        self.line.append(Asking(ticket, limit))
        answer = self.expect(ticket)
        if not wait and answer is None:
            self.line.pop()
            answer = False
        assert found == answer


class Ledgers(Model):
    """Parts on two lists and without one."""

    name = "progress/p"

    def __init__(self) -> None:
        super().__init__()
        self.done: set[str] = set()
        self.lists: dict[str, set[str]] = {}
        self.replaced: set[str] = set()

    def given(self, item: Item) -> list[Any]:
        return [item.name, item.start_count]

    def open_to(self, asking: Asking) -> list[str]:
        return (
            [asking.items] if asking.items is not None else [each for each in self.lists if each not in self.replaced]
        )

    def rank(self, item: Item, asking: Asking) -> Any:
        ranks = [(turn, item.lists[name]) for turn, name in enumerate(self.open_to(asking)) if name in item.lists]
        return min(ranks, default=None)

    def hopeless(self, asking: Asking) -> bool:
        return not any(
            not item.lists.keys().isdisjoint(self.open_to(asking))
            and (item.state == TAKEN or (item.state == RESTING and item.failures < FAILURE_LIMIT))
            for item in self.there
        )

    def come_back(self, item: Item) -> None:
        super().come_back(item)
        item.lists = dict.fromkeys(item.lists, self.new_place())

    def be_first(self, item: Item) -> None:
        item.lists = dict.fromkeys(item.lists, -self.new_place())

    def is_done(self, item: Item) -> None:
        super().is_done(item)
        self.done.add(item.name)

    dropped = is_done

    @rule(keys=st.lists(st.sampled_from("abc"), unique=True), items=st.sampled_from(["one", "two"]))
    def plan(self, keys: list[str], items: str) -> None:
        run(self.machine, "plan", self.name, keys, items, len(keys))
        self.lists.setdefault(items, set()).update(keys)
        self.replaced.discard(items)
        self.replaced |= {name for name, parts in self.lists.items() if name != items and parts & {*keys}}
        for key in keys:
            known = [item for item in self.there if item.name == key]
            if not known and key not in self.done:
                known = [Item(key, self.new_place())]
                self.there += known
            for item in known:
                item.lists.setdefault(items, self.new_place())
        self.expect()

    @rule(
        process=st.sampled_from(PROCESSES),
        wait=st.booleans(),
        limit=st.sampled_from([None, None, 2]),
        items=st.sampled_from([None, "one", "two"]),
    )
    def work(self, process: str, wait: bool, limit: int | None, items: str | None) -> None:
        ticket = self.new_ticket(process)
        found = run(self.machine, "work", self.name, ticket, wait=wait, attempts=limit, items=items)
        self.line.append(Asking(ticket, limit or 0, items))
        answer = self.expect(ticket)
        if not wait and answer is None:
            self.line.pop()
            answer = False
        assert found == answer


@pytest.mark.long
@pytest.mark.parametrize("model", [Queues, Ledgers])
def test_queue_and_progress_retries_match_the_reference_model(model: type[Model], seeds: Seeds) -> None:
    check_model(model, seeds(1, soak=5), examples=50, steps=40)
