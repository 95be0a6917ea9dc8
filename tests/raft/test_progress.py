"""`FollowerProgress` and `Inflights`: what a leader may send to a follower, as examples and against plain models."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from rayraft.raft.progress import FollowerProgress, Inflights, ProgressState
from rayraft.raft.types import AppendEntries, Heartbeat, Message, NodeId
from tests.harness import Group
from tests.seeded import check_model
from tests.soak import Seeds


def progress(state: ProgressState = ProgressState.REPLICATE, match: int = 5, window: int = 3) -> FollowerProgress:
    """Return a follower known to have ``match`` entries of a log that had 10 when its leader was elected."""
    made = FollowerProgress(2, 11, Inflights(window, 1 << 20), 0.0)
    made.acknowledge(match)
    if state is ProgressState.REPLICATE:
        made.become_replicate()
    if state is ProgressState.SNAPSHOT:
        made.become_snapshot(8)
    return made


# --- examples ---------------------------------------------------------------------------------------------------------


def test_inflight_window_is_full_at_either_its_message_limit_or_its_byte_limit() -> None:
    by_count, by_bytes = Inflights(2, 1000), Inflights(100, 50)
    for window in (by_count, by_bytes):
        window.add(1, 30)
        assert not window.full
        window.add(2, 30)
        assert window.full


def test_ack_frees_all_earlier_inflight_messages() -> None:
    window = Inflights(8, 1000)
    for index in (3, 5, 9):
        window.add(index, 10)
    window.release_acknowledged(6)
    assert len(window) == 1
    window.release_acknowledged(4)
    assert len(window) == 1, "a late answer frees nothing twice"
    window.release_acknowledged(9)
    window.check()
    assert not window.full
    assert len(window) == 0


def test_probe_pauses_replication_until_a_response_arrives() -> None:
    follower = progress(ProgressState.PROBE)
    follower.record_sent(11, 1, 10)
    assert follower.paused
    assert follower.next == 11, "a probe is not counted as received"
    follower.on_heartbeat_response(0.0, 0.1)
    assert not follower.paused


def test_replication_pipelines_appends_up_to_the_inflight_window() -> None:
    follower = progress(window=2)
    follower.record_sent(6, 1, 10)
    follower.record_sent(8, 2, 20)
    assert (follower.next, follower.paused) == (9, True)
    follower.acknowledge(6)
    follower.inflights.release_acknowledged(6)
    assert not follower.paused


def test_stale_response_does_not_change_match_or_next_index() -> None:
    follower = progress()
    follower.record_sent(7, 2, 10)
    assert follower.acknowledge(7)
    assert not follower.acknowledge(6)
    assert (follower.match, follower.next) == (7, 8)
    assert not follower.on_rejection(rejected=6, next_index=1)


def test_rejection_resets_next_index_to_just_after_the_match_index() -> None:
    follower = progress()
    follower.record_sent(9, 4, 10)
    assert follower.on_rejection(rejected=9, next_index=2)
    assert follower.next == follower.match + 1 == 6


@pytest.mark.parametrize(("hint", "expected"), [(3, 6), (8, 8), (10, 10), (99, 10)])
def test_rejected_probe_lowers_next_index_but_keeps_it_above_match_index(hint: int, expected: int) -> None:
    follower = progress(ProgressState.PROBE)
    assert follower.on_rejection(rejected=10, next_index=hint)
    assert follower.next == expected
    assert not follower.on_rejection(rejected=10, next_index=hint), "its repetition is stale"


def test_replication_is_paused_during_a_snapshot_transfer() -> None:
    follower = progress(ProgressState.SNAPSHOT)
    assert follower.paused
    follower.on_heartbeat_response(0.0, 0.1)
    assert follower.paused
    assert not follower.on_rejection(rejected=10, next_index=1)
    follower.become_probe()
    assert (follower.next, follower.paused) == (9, False), "it holds at least what the snapshot held"


def test_stalled_pipeline_falls_back_to_probing_after_a_timeout() -> None:
    follower = progress()
    follower.record_sent(7, 2, 10)
    for now in (1.0, 1.001, 1.05):
        follower.on_heartbeat_response(now, timeout=0.1)
        assert follower.state is ProgressState.REPLICATE, "its answer may be on its way"
    follower.on_heartbeat_response(1.1001, timeout=0.1)
    assert (follower.state, follower.next, follower.paused) == (ProgressState.PROBE, 6, False)


def test_progressing_or_idle_pipeline_stays_in_the_replicate_state() -> None:
    follower = progress(window=100)
    follower.on_heartbeat_response(0.0, timeout=0.1)
    for step in range(1, 20):
        follower.on_heartbeat_response(0.2 * step - 0.1, timeout=0.1)
        follower.record_sent(5 + step, 1, 10)
        follower.on_heartbeat_response(0.2 * step, timeout=0.1)
        follower.acknowledge(5 + step)
        assert follower.state is ProgressState.REPLICATE


# --- a slow follower in a group ---------------------------------------------------------------------------------------

WINDOW_MESSAGES, WINDOW_BYTES, MESSAGE_BYTES = 4, 1_000, 300
CACHE_BYTES = 2_000  # of the whole log
COMMANDS = 200


class CountingGroup(Group):
    """Counts the turns of the leader."""

    def __init__(self, **settings: Any) -> None:
        self.loops = 0
        super().__init__(3, **settings)

    def _finish(self, id: NodeId, *rest: Any) -> None:
        self.loops += id == 1
        super()._finish(id, *rest)


@dataclass
class Load:
    """The cost of `COMMANDS` commands, one after another, for the leader and for the quorum."""

    rounds: int = 0  # of messages, until each was committed
    loops: int = 0  # of the leader
    messages: int = 0  # between the two nodes of the quorum
    open_messages: int = 0  # with entries for the third node that it has not answered: at most ...
    open_bytes: int = 0  # ... and their bytes
    log_bytes: int = 0  # of the log in the leader's memory, when a command is committed


Trouble = Callable[[Group], None]


def gone(group: Group) -> None:
    group.crash(3)


def standing_still(group: Group) -> None:
    group.pause(3)


def mute(group: Group) -> None:
    """The follower takes in everything, but none of its answers arrive."""
    group.severed.add((3, 1))


def under_load(trouble: Trouble, *, wakes_every: int = 0, size: int = 100) -> tuple[CountingGroup, Load]:
    """Run a load while node 3 is in trouble. It takes in its messages only after every ``wakes_every`` commands."""
    group = CountingGroup(
        max_inflight_messages=WINDOW_MESSAGES,
        max_inflight_bytes=WINDOW_BYTES,
        max_append_bytes=MESSAGE_BYTES,
        cache_bytes=CACHE_BYTES,
    )
    group.elect(1)
    group.run(0.2)
    trouble(group)
    before, load = len(group.sent), Load(loops=-group.loops)
    for number in range(1, COMMANDS + 1):
        index = group.propose(bytes(size), at=1)
        for _ in range(10):
            if group[1].log.commit >= index:
                break
            group.deliver()
            load.rounds += 1
        assert group[1].log.commit >= index, "two of three hold it, and it is not committed"
        assert group[1].term == 1
        third = group[1].progress[3].inflights
        load.open_messages = max(load.open_messages, len(third))
        load.open_bytes = max(load.open_bytes, third._bytes)
        load.log_bytes = max(load.log_bytes, sum(entry.size for entry in group[1].log._tail))
        if number % 10 == 0:  # a heartbeat every ten commands: twenty heartbeats are two election timeouts
            group.tick(0.1)
        if wakes_every and number % wakes_every == 0:
            group.resume(3)
            group.pause(3)
        group.settle()
    load.loops += group.loops
    load.messages = sum({message.src, message.dst} == {1, 2} for message in group.sent[before:])
    return group, load


def entries_for_3(group: Group, messages: list[Message]) -> list[AppendEntries]:
    return [m for m in messages if isinstance(m, AppendEntries) and m.dst == 3 and m.src == 1 and m.entries]


def check_the_window(group: Group, load: Load) -> None:
    """Check that no more entries are under way to a follower than its window allows, nor kept for it."""
    assert 0 < load.open_messages <= WINDOW_MESSAGES
    assert load.open_bytes < WINDOW_BYTES + MESSAGE_BYTES
    assert load.log_bytes <= CACHE_BYTES, "what it lacks is on the disk"


@pytest.mark.long
@pytest.mark.parametrize("trouble", [standing_still, mute])
def test_a_slow_follower_never_slows_the_quorum(trouble: Trouble) -> None:
    """If one node never answers, the other two commit in as many rounds, turns and messages as if it did not exist."""
    _, without = under_load(gone)
    group, load = under_load(trouble)
    assert (load.rounds, load.loops, load.messages) == (without.rounds, without.loops, without.messages)
    assert load.rounds == 2 * COMMANDS, "there and back"
    assert group.count_sent(Heartbeat, src=1, dst=3) >= 20, "it is told all the while who leads"
    check_the_window(group, load)


@pytest.mark.long
def test_unresponsive_follower_gets_only_one_window_of_entries() -> None:
    for size, messages in ((1, WINDOW_MESSAGES), (290, WINDOW_MESSAGES), (600, 2)):
        group, load = under_load(standing_still, size=size)
        sent = entries_for_3(group, group.nodes[3].waiting)
        assert len(sent) == load.open_messages == messages
        assert load.open_bytes < WINDOW_BYTES + max(MESSAGE_BYTES, size + 100)
        assert sum(entry.size for message in sent for entry in message.entries) == load.open_bytes


@pytest.mark.long
def test_intermittently_responsive_follower_never_slows_the_quorum() -> None:
    """Its answers open its window, and it catches up. The quorum needs no more rounds and messages for that."""
    _, without = under_load(gone)
    group, load = under_load(standing_still, wakes_every=20)
    assert (load.rounds, load.messages) == (without.rounds, without.messages)
    check_the_window(group, load)
    assert entries_for_3(group, group.sent)[-1].entries[0].index > 30, "it got more than the first window"
    group.resume(3)
    group.run(0.5)
    assert group.data(3) == group.data(1)


def test_unresponsive_follower_catches_up_after_it_resumes() -> None:
    group, _ = under_load(standing_still)
    group.resume(3)
    group.run(0.5)
    assert len(group.data(3)) == COMMANDS


# --- the window against a list ----------------------------------------------------------------------------------------


class WindowAgainstList(RuleBasedStateMachine):
    @initialize(messages=st.integers(1, 5), size=st.integers(1, 100))
    def start(self, messages: int, size: int) -> None:
        self.window, self.limits = Inflights(messages, size), (messages, size)
        self.model: list[tuple[int, int]] = []
        self.last = 0

    @precondition(lambda self: not self.window.full)
    @rule(step=st.integers(1, 3), size=st.integers(0, 60))
    def add(self, step: int, size: int) -> None:
        self.last += step
        self.window.add(self.last, size)
        self.model.append((self.last, size))

    @rule(back=st.integers(-1, 10))
    def free(self, back: int) -> None:
        self.window.release_acknowledged(self.last - back)
        self.model = [item for item in self.model if item[0] > self.last - back]

    @rule()
    def clear(self) -> None:
        self.window.clear()
        self.model = []

    @invariant()
    def agree(self) -> None:
        self.window.check()
        assert len(self.window) == len(self.model)
        assert self.window.full == (
            len(self.model) >= self.limits[0] or sum(s for _, s in self.model) >= self.limits[1]
        )


# --- one follower against a real log on the other side ----------------------------------------------------------------


class FollowerProgressModel(RuleBasedStateMachine):
    """A leader's log of ``last`` entries, a follower that agrees on ``holds`` of them, and honest messages.

    Answers may be lost, late or repeated. The leader must never believe more than is true, and must go on after two
    answers to heartbeats.
    """

    @initialize(last=st.integers(0, 10), agrees=st.integers(0, 10), window=st.integers(1, 3))
    def start(self, last: int, agrees: int, window: int) -> None:
        self.last = last
        self.holds = min(agrees, last)  # the prefix in which the follower's log agrees with the leader's
        self.window = window
        self.now = 0.0
        self.progress = FollowerProgress(2, last + 1, Inflights(window, 1 << 20), 0.0)
        self.appends: list[tuple[int, int]] = []  # (prev, last) of all appends ever sent
        self.answers: list[Callable[[], None]] = []
        self.best = 0

    @rule(count=st.integers(1, 3))
    def propose(self, count: int) -> None:
        self.last += count

    @precondition(lambda self: self.can_send())
    @rule(count=st.integers(1, 3))
    def send(self, count: int) -> None:
        prev = self.progress.next - 1
        upto = min(prev + count, self.last)
        self.appends.append((prev, upto))
        self.progress.record_sent(upto, upto - prev, 10)

    def can_send(self) -> bool:
        probing = self.progress.state is ProgressState.PROBE and self.progress.match < self.last
        return not self.progress.paused and (self.progress.next <= self.last or probing)

    @precondition(lambda self: self.appends)
    @rule(data=st.data())
    def arrive(self, data: st.DataObject) -> None:
        """Deliver any earlier append, perhaps again. The follower answers with its present state."""
        prev, upto = data.draw(st.sampled_from(self.appends))
        if prev <= self.holds:
            self.holds = max(self.holds, upto)
            self.answers.append(lambda: self.succeed(upto))
        else:
            first = self.holds + 1
            self.answers.append(lambda: self.refuse(prev, first))

    @precondition(lambda self: self.answers)
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        """Deliver any earlier answer, perhaps again."""
        data.draw(st.sampled_from(self.answers))()

    def succeed(self, index: int) -> None:
        news = self.progress.acknowledge(index)
        assert news == (index > self.best)
        self.best = max(self.best, index)
        self.progress.inflights.release_acknowledged(index)
        if self.progress.state is ProgressState.PROBE:
            self.progress.become_replicate()

    def refuse(self, rejected: int, hint: int) -> None:
        if self.progress.on_rejection(rejected, hint) and self.progress.state is ProgressState.REPLICATE:
            self.progress.become_probe()

    @rule()
    def lose_a_call(self) -> None:
        if self.progress.state is ProgressState.REPLICATE:
            self.progress.become_probe()

    @precondition(lambda self: self.holds >= self.progress.match)
    @rule(delivered=st.booleans())
    def send_snapshot(self, delivered: bool) -> None:
        self.progress.become_snapshot(self.last)
        assert self.progress.paused
        if delivered:
            self.holds = self.last
        else:
            self.progress.snapshot_index = 0
        self.progress.become_probe()

    @rule(wait=st.sampled_from([0.01, 0.11]))
    def heartbeat(self, wait: float) -> None:
        self.now += wait
        self.progress.on_heartbeat_response(self.now, 0.1)

    @invariant()
    def nothing_is_believed_that_is_not_true(self) -> None:
        self.progress.check()
        assert self.progress.match == self.best <= self.holds
        assert self.progress.next <= self.last + 1
        assert len(self.progress.inflights) <= self.window

    @invariant()
    def nothing_waits_for_ever(self) -> None:
        """If all messages on their way are lost, three answers to heartbeats make the leader send again."""
        if self.progress.match == self.last:
            return
        saved = {name: getattr(self.progress, name) for name in FollowerProgress.__slots__ if name != "inflights"}
        window = list(self.progress.inflights._messages)
        for step in (1, 2, 3):
            self.progress.on_heartbeat_response(self.now + step, 0.1)
        assert self.can_send()
        for name, value in saved.items():
            setattr(self.progress, name, value)
        self.progress.inflights.clear()
        for index, size in window:
            self.progress.inflights.add(index, size)


def test_window_matches_a_list(seeds: Seeds) -> None:
    check_model(WindowAgainstList, seeds(50, soak=200), steps=40)


@pytest.mark.long
def test_follower_progress_matches_its_model(seeds: Seeds) -> None:
    check_model(FollowerProgressModel, seeds(100, soak=300), steps=50)
