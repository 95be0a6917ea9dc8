"""Runs against a simple model: who has them, what was done, and that somebody always goes on."""

from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from rayraft.machine.api.change_feed import decode_value
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import encode_call
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.pools import CLOSED, SHARED_POOL
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import pack_calls
from tests.coordination.seeded import check_model
from tests.machine.support import ask, restored, run, saved
from tests.soak import Seeds

PROCESSES = ("m/1/a", "m/2/b", "m/3/c")
NAMES = ("x", "y")
POOLS = (SHARED_POOL, "a", "b")


class Model(RuleBasedStateMachine):
    """Each run has the steps that were acknowledged, and at most one process that has it."""

    def __init__(self) -> None:
        super().__init__()
        APPLY_CONTEXT.time, APPLY_CONTEXT.bootstrap_time = 1_000, 0
        self.machine = ObjectMachine(Coordinator)
        self.steps: dict[str, list[str]] = {}  # of the runs that are known
        self.kept: set[str] = set()
        self.over: set[str] = set()
        self.again: dict[str, list[str]] = {}  # what those that have failed do again
        self.has: dict[str, str] = {}  # the run that a ticket has
        self.waits: dict[str, str] = {}  # what a ticket waits for: a run, or "" for any
        self.serves: dict[str, str] = {}  # the pool of each worker's ticket
        self.generations: dict[str, int] = {}  # of the pools that are open
        self.last = self.seen = 0

    def teardown(self) -> None:
        APPLY_CONTEXT.time = None

    @property
    def clock(self) -> float:
        assert APPLY_CONTEXT.time is not None
        return 1e9 + APPLY_CONTEXT.time / 1000

    def new_ticket(self, process: str) -> str:
        self.last += 1
        return f"{process}#{self.last}"

    def got(self, ticket: str, answer: Any) -> None:
        """Take what a ticket is told."""
        asked = self.waits.pop(ticket)
        if answer is False:
            assert asked not in self.steps or asked in self.over, "only the end of a run ends the waiting"
            return
        name, _, begun = answer
        assert asked in ("", name)
        assert name not in self.has.values(), "one worker at a time"
        assert asked or name in self.kept, "Ray's workers do what they are kept for"
        assert asked or self.serves[ticket] == ask(self.machine, "runs")[name]["environment"], "only in its own pool"
        assert begun >= 1
        self.has[ticket] = name

    def hear(self) -> None:
        events = self.machine.services.feed.events_after(self.seen)
        self.seen = self.machine.services.feed.last_event_number
        for ticket, answer in [decode_value(data) for _, _, data in events if data is not None]:
            if ticket in self.waits:
                self.got(ticket, answer)
            else:
                assert answer is None, "nobody else is told anything but a loss"
                del self.has[ticket]

    def try_again(self, name: str) -> None:
        self.over.discard(name)
        again = self.again.pop(name, [])
        self.steps[name] = [step for step in self.steps[name] if step not in again]

    # --- what processes do --------------------------------------------------------------------------------------------

    @rule(process=st.sampled_from(PROCESSES), name=st.sampled_from(NAMES), works=st.booleans(), again=st.booleans())
    def join(self, process: str, name: str, works: bool, again: bool) -> None:
        ticket = self.new_ticket(process)
        if name not in self.steps:
            self.steps[name] = []
        if again and ask(self.machine, "runs").get(name, {}).get("state") == "failed":
            self.try_again(name)
        self.waits[ticket] = name
        answer = run(self.machine, "join_run", RUNS, ticket, name, self.clock, b"code", works, again)
        if answer is not None:
            self.got(ticket, answer)
        self.hear()

    @rule(name=st.sampled_from(NAMES), delay=st.sampled_from([0.0, 0.0, 5.0]), pool=st.sampled_from(POOLS))
    def begin(self, name: str, delay: float, pool: str) -> None:
        if pool and pool not in self.generations:
            assert run(self.machine, "begin_run", name, b"code", self.clock, delay, pool) == CLOSED
            self.open_pool(pool, [])
        if name not in self.steps:
            self.steps[name] = []
        if ask(self.machine, "runs").get(name, {}).get("state") == "failed":
            self.try_again(name)
        self.kept.add(name)
        assert run(self.machine, "begin_run", name, b"code", self.clock, delay, pool) in (True, False)
        self.hear()

    @rule(pool=st.sampled_from(POOLS[1:]), replaces=st.lists(st.sampled_from(POOLS), max_size=1))
    def open_pool(self, pool: str, replaces: list[str]) -> None:
        generation = run(self.machine, "open_pool", pool, self.clock, replaces)
        assert self.generations.setdefault(pool, generation) == generation
        self.hear()

    @precondition(lambda self: self.generations)
    @rule(data=st.data())
    def close_pool(self, data: st.DataObject) -> None:
        pool = data.draw(st.sampled_from([*self.generations]))
        if run(self.machine, "close_pool", pool, self.generations[pool]):
            del self.generations[pool]
            states = {each["state"] for each in ask(self.machine, "runs").values() if each["environment"] == pool}
            assert states.isdisjoint(("waiting", "working")), "a pool with work stays open"
        self.hear()

    @rule(process=st.sampled_from(PROCESSES), pool=st.sampled_from(POOLS))
    def serve(self, process: str, pool: str) -> None:
        ticket = self.new_ticket(process)
        self.waits[ticket], self.serves[ticket] = "", pool
        if pool:
            answer = run(self.machine, "serve_pool", RUNS, ticket, pool, self.clock, self.generations.get(pool, 0))
            assert (answer is False) == (pool not in self.generations)
        else:
            answer = run(self.machine, "join_run", RUNS, ticket, "", self.clock)
        if answer is not None:
            self.got(ticket, answer)
        self.hear()

    @precondition(lambda self: self.has)
    @rule(data=st.data())
    def record(self, data: st.DataObject) -> None:
        ticket = data.draw(st.sampled_from([*self.has]))
        done = self.steps[self.has[ticket]]
        key = f":{len(done) + 1}"
        assert run(self.machine, "record_step", ticket, key, "call()", b"mark", True, b"result")
        done.append(key)

    @precondition(lambda self: self.has)
    @rule(data=st.data(), process=st.sampled_from(PROCESSES))
    def adopt(self, data: st.DataObject, process: str) -> None:
        former, ticket = data.draw(st.sampled_from([*self.has])), self.new_ticket(process)
        self.waits[ticket] = self.has.pop(former)
        self.got(ticket, run(self.machine, "adopt_run", RUNS, ticket, former, self.clock))
        assert run(self.machine, "adopt_run", RUNS, self.new_ticket(process), former, self.clock) is False

    @rule(process=st.sampled_from(PROCESSES))
    def record_without_a_run(self, process: str) -> None:
        ticket = self.new_ticket(process)
        assert not run(self.machine, "record_step", ticket, ":1", "wrong()", b"mark", True, b"result")

    @precondition(lambda self: self.has)
    @rule(data=st.data(), how=st.sampled_from(["done", "failed", "leave", "put_back", "sleep", "listen"]))
    def end(self, data: st.DataObject, how: str) -> None:
        ticket = data.draw(st.sampled_from([*self.has]))
        name = self.has.pop(ticket)
        if how in ("done", "failed"):
            self.over.add(name)
            self.again[name] = self.steps[name][-1:]
            assert run(self.machine, "end_run", ticket, how == "done", b"outcome", "it broke", self.again[name])
            self.steps[name] = [] if how == "done" else self.steps[name]
        elif how in ("sleep", "listen"):
            until = self.clock + 7.0 if how == "sleep" else None
            assert run(self.machine, "pause_run", ticket, until, how == "listen", self.clock)
        else:
            assert run(self.machine, how, ticket)
        self.hear()

    @rule(process=st.sampled_from(PROCESSES))
    def end_process(self, process: str) -> None:
        self.waits = {ticket: name for ticket, name in self.waits.items() if not ticket.startswith(process)}
        self.has = {ticket: name for ticket, name in self.has.items() if not ticket.startswith(process)}
        for number in self.machine.services.timers.timer_ids_for_exited_processes([process]):
            self.machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {})]))
        self.hear()

    @rule(seconds=st.sampled_from([0.3, 8.0, 700.0]))
    def pass_time(self, seconds: float) -> None:
        assert APPLY_CONTEXT.time is not None
        APPLY_CONTEXT.time += int(seconds * 1000)
        while due := self.machine.services.timers.due_timer_ids(APPLY_CONTEXT.time):
            self.machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {}) for number in due]))
        self.hear()

    # --- what people do -----------------------------------------------------------------------------------------------

    @rule(name=st.sampled_from(NAMES), what=st.sampled_from(["retry", "drop", "forget", "back", "send"]))
    def change(self, name: str, what: str) -> None:
        state = ask(self.machine, "runs").get(name, {}).get("state", "")
        if what == "retry":
            changed = run(self.machine, "retry", RUNS, [name])
            assert changed or state not in ("failed", "cancelled")
            if changed:
                self.try_again(name)
        elif what == "drop":
            assert run(self.machine, "drop", RUNS, [name]) == (state not in ("", "done", "cancelled"))
            self.over |= {name} & self.steps.keys()
        elif what == "send":
            assert run(self.machine, "send_to_run", name, b"hello") == (name in self.steps and name not in self.over)
        elif name not in self.has.values() and name in self.steps and (what == "forget" or state != "done"):
            assert run(self.machine, "forget_run", name, None if what == "forget" else 1)
            self.steps[name], self.again[name] = self.steps[name][:1], []
            if what == "forget":
                del self.steps[name]
                self.over.discard(name)
                self.kept.discard(name)
        self.hear()

    @invariant()
    def agrees(self) -> None:
        coordinator: Any = self.machine._object
        coordinator.check()
        self.machine.services.check()
        if self.last % 4 == 0:
            assert restored(Coordinator, saved(self.machine)).digest() == self.machine.digest()
        found = ask(self.machine, "runs")
        assert found.keys() == self.steps.keys()
        for name, steps in self.steps.items():
            state = found[name]["state"]
            assert (state == "working") == (name in self.has.values())
            assert (state in ("done", "failed", "cancelled")) >= (name in self.over)
            assert found[name]["steps"] == len(steps), "what was done stays done"
            # Somebody always goes on: who waits for a run has it, unless that rests or is worked on.
            if state in ("waiting", "left"):
                assert name not in self.waits.values() or state == "waiting" or not self._would_work(name)
                idle = {self.serves[ticket] for ticket, asked in self.waits.items() if not asked}
                assert state == "left" or found[name]["environment"] not in idle

    def _would_work(self, name: str) -> bool:
        coordinator: Any = self.machine._object
        return any(asked == (name, True) for asked in coordinator._places[RUNS].asking.values())


class Lifecycle(RuleBasedStateMachine):
    """Any order of the commands for children, cancellation, timeouts and retention keeps the invariants."""

    def __init__(self) -> None:
        super().__init__()
        APPLY_CONTEXT.time, APPLY_CONTEXT.bootstrap_time = 1_000, 0
        self.machine, self.last, self.retention = ObjectMachine(Coordinator), 0, None
        self.children: set[str] = set()  # detached or not, they may outlive retention for the run that started them

    teardown, clock = Model.teardown, Model.clock

    @property
    def tickets(self) -> list[str]:
        coordinator: Any = self.machine._object
        return [*getattr(coordinator._places.get(RUNS), "taken", ())]

    def states(self) -> dict[str, str]:
        return {name: each["state"] for name, each in ask(self.machine, "list_runs", "", (), "", 100).items()}

    @rule(data=st.data(), name=st.sampled_from("abcd"), timeout=st.sampled_from([0.0, 5.0]), detached=st.booleans())
    def submit(self, data: st.DataObject, name: str, timeout: float, detached: bool) -> None:
        parent = data.draw(st.sampled_from(["", *self.tickets]))
        if parent:
            self.children.add(name)
        elif name not in self.states():
            self.children.discard(name)
        run(self.machine, "begin_run", name, b"code", self.clock, 0.0, "", [b"same", False, timeout, parent, detached])

    @rule(suffix=st.sampled_from(["+", "+", ""]))
    def serve(self, suffix: str) -> None:
        self.last += 1
        run(self.machine, "join_run", RUNS, f"m/1/a#{self.last}{suffix}", "", self.clock)

    @precondition(lambda self: self.tickets)
    @rule(data=st.data(), how=st.sampled_from(["step", "cancel", "done", "failed", "pause", "continue", "fail"]))
    def work(self, data: st.DataObject, how: str) -> None:
        ticket = data.draw(st.sampled_from(self.tickets))
        command = {
            "step": ("record_step", f":{self.last}", "call()", b"mark", True, b""),
            "cancel": ("record_step", "~cancel", "cancel", b"mark", True, b""),
            "done": ("end_run", True, b""),
            "failed": ("end_run", False, b"error", "it broke", [], True, [*"abcd"]),
            "pause": ("pause_run", None, True, self.clock, True),
            "continue": ("continue_run", b"arguments", []),
            "fail": ("fail", "it died"),
        }[how]
        run(self.machine, command[0], ticket, *command[1:])

    @rule(name=st.sampled_from("abcd"), cleanup=st.booleans())
    def cancel(self, name: str, cleanup: bool) -> None:
        before = ask(self.machine, "runs")
        if run(self.machine, "cancel_run", name, cleanup):
            assert self.states()[name] == "cancelled"
            for child in ask(self.machine, "cancelled_children", name):
                assert before[child]["parent"] == name

    @rule(name=st.sampled_from("abcd"), how=st.sampled_from(["retry", "rewind", "forget"]))
    def operate(self, name: str, how: str) -> None:
        before = self.machine.digest()
        command = {"retry": ("retry", RUNS, [name]), "rewind": ("rewind_run", name, 0), "forget": ("forget_run", name)}
        if not run(self.machine, *command[how]):
            assert self.machine.digest() == before, "a refusal changes nothing"
        elif how != "forget":
            assert self.states()[name] not in ("failed", "cancelled")

    @rule(seconds=st.sampled_from([None, 2.0]))
    def retain(self, seconds: Any) -> None:
        run(self.machine, "retain_runs", seconds)
        self.retention = seconds

    @rule()
    def pass_time(self) -> None:
        done = {name for name, state in self.states().items() if state == "done"}
        assert APPLY_CONTEXT.time is not None
        APPLY_CONTEXT.time += 8000
        while due := self.machine.services.timers.due_timer_ids(APPLY_CONTEXT.time):
            self.machine.apply(pack_calls([encode_call(FIRE_TIMER_COMMAND, (number,), {}) for number in due]))
        kept = done & self.states().keys()
        assert kept == done if self.retention is None else kept <= self.children

    @invariant()
    def holds(self) -> None:
        coordinator: Any = self.machine._object
        coordinator.check()
        assert restored(Coordinator, saved(self.machine)).digest() == self.machine.digest()


@pytest.mark.long
def test_random_run_lifecycle_commands_keep_the_coordinator_invariants(seeds: Seeds) -> None:
    check_model(Lifecycle, seeds(1, soak=6), examples=30, steps=50)


@pytest.mark.long
def test_run_scheduling_matches_the_reference_model(seeds: Seeds) -> None:
    check_model(Model, seeds(1, soak=3), examples=30, steps=50)
