"""Simulated processes that lock, queue, watch and work on runs. They die, fall asleep or are cut off."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any

from rayraft.lab.simulation.clients import Client, Open
from rayraft.lab.simulation.model import KEPT_EVENTS, Shadow
from rayraft.lab.simulation.network import split
from rayraft.lab.simulation.node import Ask, ClientCall, World
from rayraft.lab.simulation.plan import SILENCE, stream
from rayraft.lab.simulation.record import Record
from rayraft.machine.calls import Raised, decode_results, encode_call
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.feed import FROM_NOW, News, Poll, decode_news, decode_value, encode
from rayraft.machine.requests import RequestKey, Status, encode_request
from rayraft.raft.types import NodeId

LOCKS = ("lock/north", "lock/south")
GPUS = "semaphore/gpus"
SIZES = (2, 1)  # that it has in turn
QUEUE = "queue/jobs"
MAY_WAIT = ("acquire", "take", "join_run")
TTL = 1.5
TELL_EVERY = 1.0
STEPS, OPEN_RUNS = 3, 3  # of a run, and how many runs may be under way


@dataclass(slots=True)
class Grip:
    """What a process believes to have. ``until`` is when it stops to, because its time may be over."""

    place: str
    token: int = 0
    job: Any = None
    until: float = float("inf")
    run: str = ""


class Floor:
    """All workers, and what must hold among them.

    1. One holder: no two living processes believe at the same time that they have the same lock. Nobody can ever say
       whether one lives: the leaders only know who polls.
    2. Newer tokens: who gets a lock has a newer token than everybody before.
    3. One acknowledgement: a job is done once, also if it is put twice, and none is lost or done before it was put.
    4. Whole watch: a watch gets every event in the order of the log, or is told that it has missed some.
    5. The dead let go: in the end nothing waits for a process that has ended, or for one that has given up.
    6. No more than there is: of a semaphore that is resized, no more is held than it ever had.
    7. A step once: a run has one worker, and what a step was acknowledged with stays its result.
    8. Somebody goes on: in the end every run is over that was started for workers.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.workers: list[Worker] = []
        self.dead: set[str] = set()
        self.put: set[Any] = set()  # jobs that are certainly in the queue, or were
        self.offered: dict[Any, None] = {}  # and all that may be
        self.done: set[Any] = set()
        self.finishing: set[Any] = set()  # jobs that are done, or will be when the command arrives
        self.runs = 0  # how many were named
        self.steps: dict[str, dict[str, bytes]] = {}  # of each run, the results that were acknowledged
        self._newest: dict[str, int] = {}
        self._tell()

    def got(self, worker: Worker, grip: Grip) -> None:
        believers = [other for other in self.workers for held in other.held.values()
                     if (held.place, held.run) == (grip.place, grip.run) and other.believes(held)]  # fmt: skip
        if (grip.place in LOCKS or grip.run) and len(believers) > 1:
            names = " and ".join(other.name for other in believers)
            raise self.world.invariants.fail("one holder", f"{names} have {grip.run or grip.place}")
        if grip.place == GPUS and (users := len(believers)) > max(SIZES):
            raise self.world.invariants.fail("no more than there is", f"{worker.name} is one of {users} at {GPUS}")
        if grip.place in LOCKS:
            if grip.token <= self._newest.get(grip.place, 0) and grip.token not in worker.tokens:
                raise self.world.invariants.fail("newer tokens", f"{worker.name} gets {grip.place} with {grip.token}")
            self._newest[grip.place] = max(grip.token, self._newest.get(grip.place, 0))
            worker.tokens.add(grip.token)
        if grip.job is not None and (grip.job in self.done or grip.job not in self.offered):
            raise self.world.invariants.fail("one acknowledgement", f"{worker.name} gets job {grip.job} once more")

    def finished(self, worker: Worker, job: Any) -> None:
        if job in self.done:
            raise self.world.invariants.fail("one acknowledgement", f"{worker.name} has done job {job} after another")
        self.done.add(job)
        self.world.story.faults["jobs done"] += 1

    def steps_of(self, run: str) -> int:
        """Return how many steps a run has done, as its worker reads it, and check them."""
        _, outcome, _, count, steps = self._shadow.coordinator.run(run) or (b"", None, "", 0, [])
        stored = {key: step[3] for key, step in steps}
        if outcome is None and not self.steps.get(run, {}).items() <= stored.items():
            raise self.world.invariants.fail("a step once", f"{run} has {stored}, and had {self.steps[run]}")
        return int(count)

    def stepped(self, run: str, key: str, result: bytes) -> None:
        if self.steps.setdefault(run, {}).setdefault(key, result) != result:
            raise self.world.invariants.fail("a step once", f"step {key} of {run} was acknowledged to two workers")
        self.world.story.faults["steps done"] += 1

    @property
    def open_runs(self) -> dict[str, str]:
        """The states of the runs that are not over."""
        found = self._shadow.coordinator.runs()
        return {run: told["state"] for run, told in found.items() if told["state"] not in ("done", "failed")}

    def saw(self, watcher: str, poll: Poll, news: News) -> None:
        """Check the answer to a poll for all events."""
        shadow = self._shadow
        missed = poll.after != FROM_NOW and news.state is not None
        self.world.story.faults["events missed"] += missed
        if missed and news.position - poll.after <= KEPT_EVENTS:
            raise self.world.invariants.fail("whole watch", f"{watcher} is told that it missed {poll.after + 1}")
        if news.state is None and news.events != shadow.events[poll.after : news.position]:
            raise self.world.invariants.fail("whole watch", f"{watcher} gets {news} after {poll.after}")

    @property
    def _shadow(self) -> Shadow:
        shadow = self.world.invariants.model
        assert isinstance(shadow, Shadow)
        return shadow

    def died(self, name: str) -> None:
        """Let most nodes learn of it soon, as they do when the connection of the process ends."""
        self.dead.add(name)
        for node in self.world.nodes.values():
            if self.world.luck.random() < 0.6:
                self.world.scheduler.after(self.world.luck.uniform(0.0, 0.05), partial(node.hear_ends, [name]))

    def _tell(self) -> None:
        """Tell the leaders what they have not heard."""
        for node in self.world.nodes.values():
            if node.leads and node.replica is not None:
                node.hear_ends([name for name in node.replica.awaited_processes if name in self.dead])
                self.world.story.faults["given up"] += node.give_up()
        self.world.scheduler.after(TELL_EVERY, self._tell)

    def still_waits(self, ticket: str) -> bool:
        """Return whether a ticket is in line. Otherwise its process will be told what it has got."""
        coordinator = self._shadow.coordinator
        name = coordinator._where(ticket)
        return bool(name) and coordinator._places[name].waits(ticket)

    @property
    def settled(self) -> bool:
        """Whether nobody has or awaits anything any more, and all runs are over."""
        return not self._shadow.coordinator._tickets and not self.open_runs

    def check_end(self) -> None:
        """Check that no job was lost: each is done, or waits."""
        self._shadow.coordinator.check()
        jobs: Any = self._shadow.coordinator._places.get(QUEUE)
        left = {value for value, _ in jobs.jobs.values()} if jobs is not None else set()
        if lost := self.put - self.finishing - left:
            raise self.world.invariants.fail("one acknowledgement", f"the jobs {lost} are lost")
        if again := self.done & left:
            raise self.world.invariants.fail("one acknowledgement", f"the jobs {again} are done and wait")


@dataclass(slots=True)
class Wish:
    """A command under way: what it is for."""

    method: str
    ticket: str
    grip: Grip = field(default_factory=lambda: Grip(""))
    ended: Any = None  # a job that the same command ends
    args: tuple[Any, ...] = ()


class Worker(Client):
    """A process that takes and gives back locks, jobs and runs. After its end another one begins in its place."""

    def __init__(self, world: World, record: Record, number: int, floor: Floor) -> None:
        self._floor, self._number, self._life = floor, number, 0
        self._dice = stream(world.plan.seed, f"worker {number}")
        self._awake_at = 0.0
        self._cut = 0
        self.tokens: set[int] = set()
        floor.workers.append(self)
        self._begin()
        super().__init__(world, record, number)
        self._watch()

    def _begin(self) -> None:
        self._life += 1
        self.name = f"machine/{self._number}/{self._life}"
        self._tickets = 0
        self.trusted = float("inf")  # until when it is certainly not given up
        self.held: dict[str, Grip] = {}
        self._waits: dict[str, Grip] = {}
        self._wishes: dict[RequestKey, Wish] = {}
        self._position: tuple[str, int] = ("", FROM_NOW)  # of its mailbox
        self._all: tuple[str, int] = ("", FROM_NOW)  # of its watch of everything

    @property
    def idle(self) -> bool:
        return super().idle and not self.held and not self._waits and not self._floor.open_runs

    # --- what it does -------------------------------------------------------------------------------------------------

    def _think(self) -> None:
        plan, dice, now = self.world.plan, self._dice, self.world.scheduler.now
        if now >= self._awake_at and len(self._open) < plan.window and self._session:
            self._act()
        if not self.stopped:
            if dice.random() < 0.02:
                self._die()
            elif dice.random() < 0.03:
                self._awake_at = now + dice.uniform(0.1, 3.0)
            elif self.held and not self._cut and dice.random() < 0.1:
                self._be_cut_off(dice.uniform(0.5, 2.0) * SILENCE)
        if not (self.stopped and self.idle):
            self.world.scheduler.after(dice.expovariate(1 / plan.think_time), self._think)

    def _act(self) -> None:
        dice = self._dice
        if self.held and (self.stopped or dice.random() < 0.5):
            ticket = dice.choice([*self.held])
            if self.held[ticket].run:
                self._go_on(ticket)
                return
            grip = self.held.pop(ticket)
            finishes = grip.job is not None and dice.random() < 0.7
            if finishes:
                self._floor.finishing.add(grip.job)
            if finishes and not self.stopped and dice.random() < 0.5:
                self._take(dice.random() < 0.5, ended=(ticket, grip.job))
            elif grip.job is not None and not finishes and dice.random() < 0.5:
                self._ask("fail", ticket, grip, ticket, "it broke")
            else:
                self._ask("finish" if finishes else "leave", ticket, grip, ticket)
        elif self.stopped:
            for ticket in [ticket for ticket in self._waits if self._floor.still_waits(ticket)][:1]:
                self._ask("leave", ticket, self._waits.pop(ticket), ticket)
            if not self._waits and self._position[1] != FROM_NOW and "waiting" in self._floor.open_runs.values():
                self._serve()
        elif self._waits and dice.random() < 0.1:
            ticket = dice.choice([*self._waits])
            self._ask("put_back", ticket, self._waits.pop(ticket), ticket)  # also if its request is under way
        elif self._position[1] != FROM_NOW:  # it hears what is addressed to it
            self._wish()

    def _wish(self) -> None:
        dice = self._dice
        self._tickets += 1
        ticket = f"{self.name}#{self._tickets}"
        what = dice.random()
        if dice.random() < 0.2:
            if what < 0.4 and len(self._floor.open_runs) < OPEN_RUNS:
                self._floor.runs += 1
                run, delay = f"run {self._floor.runs}", dice.choice([0.0, 0.0, 0.5])
                self._ask("begin_run", ticket, Grip(""), run, b"code", self.world.scheduler.now, delay)
            else:
                self._serve()
        elif what < 0.5:
            lock, ttl = dice.choice(LOCKS), TTL if dice.random() < 0.4 else None
            fastest = max(self.world.plan.clock_rates[1], 1.1)
            grip = Grip(lock, until=float("inf") if ttl is None else self.world.scheduler.now + TTL / fastest)
            self._ask("acquire", ticket, grip, lock, ticket, ttl is None, 1, 1, ttl)
        elif what < 0.6:
            self._ask("acquire", ticket, Grip(GPUS), GPUS, ticket, True, SIZES[0])
        elif what < 0.62:
            self._ask("resize", ticket, Grip(""), GPUS, dice.choice(SIZES))
        elif what < 0.8:
            job = dice.choice([*self._floor.offered]) if self._floor.offered and dice.random() < 0.3 else ticket
            self._floor.offered[job] = None
            delay = dice.choice([0.0, 0.0, 0.5])
            self._ask("put", ticket, Grip(QUEUE, job=job), QUEUE, ticket, [job], True, 0, [job], delay)
        else:
            self._take(dice.random() < 0.5)

    def _serve(self) -> None:
        """Ask for any run that waits, as the workers do that Ray keeps."""
        self._tickets += 1
        ticket = f"{self.name}#{self._tickets}"
        self._ask("join_run", ticket, Grip(RUNS), RUNS, ticket, "", self.world.scheduler.now)

    def _go_on(self, ticket: str) -> None:
        """Do the next step of a run, put it down for a while, or end it."""
        grip, now = self.held[ticket], self.world.scheduler.now
        if any(wish.ticket == ticket for wish in self._wishes.values()):
            return
        if (done := self._floor.steps_of(grip.run)) >= STEPS:
            self._ask("end_run", ticket, self.held.pop(ticket), ticket, True, b"result")
        elif not self.stopped and self._dice.random() < 0.2:
            self._ask("pause_run", ticket, self.held.pop(ticket), ticket, now + 0.5, False, now)
        else:
            self._ask("record_step", ticket, grip, ticket, f":{done + 1}", "step()", b"mark", True, ticket.encode())

    def _take(self, wait: bool, ended: tuple[str, Any] = ("", None)) -> None:
        """Ask for a job. The same request may end another one."""
        self._tickets += 1
        ticket, limit = f"{self.name}#{self._tickets}", self._dice.choice([0, 0, 2])
        finished = [ended[0]] if ended[0] else []
        self._ask("take", ticket, Grip(QUEUE, job=""), QUEUE, ticket, wait, True, None, finished, limit, ended=ended[1])

    def _ask(self, method: str, ticket: str, grip: Grip, *args: Any, ended: Any = None) -> None:
        self._last_number += 1
        key = self._session, self._last_number
        self._wishes[key] = Wish(method, ticket, grip, ended, args)
        if method in MAY_WAIT:
            self._waits[ticket] = grip
        data = encode_request(self._session, self._last_number, self._confirmed, [encode_call(method, args, {})])
        self._start(key, Open(data, None))

    def _die(self) -> None:
        """End, and let another process begin. What was sent may still arrive."""
        story = self.world.story
        story.fault(self.world.scheduler.now, "worker dies", "{} had {}", self.name, [*self.held])
        name, self.held = self.name, {}
        self._open.clear()
        self._forget_session()
        self._begin()
        self._floor.died(name)
        self._open_session()

    def _be_cut_off(self, seconds: float) -> None:
        """Reach no node for a while."""
        world = self.world
        world.story.fault(world.scheduler.now, "worker cut off", "{} has {}", self.name, [*self.held])
        self._cut = world.network.cut(split([self.id], [*world.nodes]))

        def mend() -> None:
            world.network.mend(self._cut)
            self._cut = 0

        world.scheduler.after(seconds, mend)

    # --- answers ------------------------------------------------------------------------------------------------------

    def _succeeded(self, key: RequestKey, item: Open, body: bytes) -> None:
        super()._succeeded(key, item, body)
        wish = self._wishes.pop(key, None)
        if wish is not None:
            [result] = decode_results(body)
            if type(result) is Raised:
                raise self.world.invariants.fail("no unexpected error", f"{wish.method}: {result.error()!r}")
            self._on_result(wish, result)

    def _lose_session(self) -> None:
        """Begin anew as another process: nobody knows which of its commands took effect."""
        self._die()

    def _on_result(self, wish: Wish, result: Any) -> None:
        if wish.method == "put" and result:
            self._floor.put.add(wish.grip.job)
        elif wish.method == "finish" and result:
            self._floor.finished(self, wish.grip.job)
        elif wish.method == "record_step" and result:
            self._floor.stepped(wish.grip.run, wish.args[1], wish.args[-1])
        elif wish.method == "record_step":
            self.held.pop(wish.ticket, None)
        if wish.ended is not None and self.believes(wish.grip):  # else it may have been given up, and knows that
            self._floor.finished(self, wish.ended)
        if wish.method in MAY_WAIT and result is not None:
            self._got(wish.ticket, result)

    def _got(self, ticket: str, answer: Any, *, later: bool = False) -> None:
        """Take what a ticket was given. It may be told twice, or after the ticket was given up."""
        grip = self._waits.pop(ticket, None)
        if grip is None or not answer:
            return
        if grip.place == QUEUE:
            grip.job = answer[0]
        elif grip.place == RUNS:
            grip.run, grip.token, begun = answer
            self.world.story.faults["runs taken over"] += begun > 1
        else:
            grip.token = answer
        if not self.believes(grip):
            self._ask("leave", ticket, grip, ticket)
            return
        self.held[ticket] = grip
        if later:
            self.world.story.faults["locks taken over"] += grip.place in LOCKS
        self._floor.got(self, grip)

    # --- news ---------------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        self._poll(self.name, mine=True)
        self._poll(self.name, mine=False)

    def _poll(self, name: str, *, mine: bool) -> None:
        """Ask for what is addressed to this process, or for all events, until the process ends."""
        if name != self.name:
            if mine:
                self._watch()  # for the process that has taken its place
            return
        home, after = self._position if mine else self._all
        poll = Poll(home, after, f"@{name}", True, False) if mine else Poll(home, after, "", False, False)
        answered: list[bool] = []
        asked = self.world.scheduler.now

        def again(delay: float) -> None:
            if not answered:
                answered.append(True)
                self.world.scheduler.after(delay, lambda: self._poll(name, mine=mine))

        def on_answer(data: bytes) -> None:
            if answered or name != self.name or self.world.scheduler.now < self._awake_at:
                return
            if data[0] == Status.OK:
                news = decode_news(data[1:])
                if mine:
                    self._be_trusted(asked, news)
                if name == self.name:
                    self._on_news(poll, news, mine=mine)
                again(0.0)
            else:
                again(self.world.plan.election_timeout / 10)

        node = self._leader()
        call = ClientCall(
            encode(poll), Ask.POLL, lambda data, at: self.world.network.send((node, self.id), at, on_answer, data)
        )
        self.world.network.send((self.id, node), self.world.scheduler.now, self.world.nodes[node].deliver, call)
        patience = SILENCE / 8 if mine else 3 * self.world.plan.election_timeout
        self.world.scheduler.after(patience, lambda: again(0.0))

    def believes(self, grip: Grip) -> bool:
        """Return whether it still takes this for its own."""
        return self.world.scheduler.now < min(grip.until, self.trusted)

    def _be_trusted(self, asked: float, news: News) -> None:
        assert news.trust is not None
        if self.world.scheduler.now >= self.trusted:  # a real process asks what it still has; this one begins anew
            self._die()
        else:
            self.trusted = asked + news.trust / max(self.world.plan.clock_rates[1], 1.1)

    def _leader(self) -> NodeId:
        leaders = [node.raft for node in self.world.nodes.values() if node.raft is not None and node.leads]
        return self._dice.choice(leaders).id if leaders else self._any_node()

    def _on_news(self, poll: Poll, news: News, *, mine: bool) -> None:
        if not mine:
            self._floor.saw(self.name, poll, news)
            self._all = news.home, news.position
            return
        missed = news.state is not None and poll.after != FROM_NOW
        self._position = news.home, news.position
        for _, _, data in news.events:
            assert data is not None
            ticket, answer = decode_value(data)
            if answer is None:
                self.held.pop(ticket, None)
            else:
                self._got(ticket, answer, later=True)
        if missed:  # a real process asks for the state of its tickets; this one begins anew
            self._die()
