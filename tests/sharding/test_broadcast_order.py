"""A call to all shards runs once, and in order with its caller's other commands, across a reshard."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.client.durability import QUORUM
from rayraft.errors import CommandTimeout
from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING, DECIDE_MOVE
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.routing_table import HOLD_TABLE
from rayraft.sharding.handle import ShardedHandle
from rayraft.sharding.operations import ShardCommand
from tests.client.support import WAIT_TIMEOUT
from tests.sharding.support import Diary, Spread, side_by_side, spread
from tests.sharding.test_resharding import PEOPLE
from tests.support import HANG_TIMEOUT, until

pytestmark = pytest.mark.long


def person_in(slots: Any) -> str:
    return next(who for who in map(str, range(1 << 20)) if slot_for_key(who) in slots)


def reshard_until(diary: Spread, count: int, method: str) -> None:
    order = diary.order

    def interrupt(step: ShardCommand) -> Any:
        if step.method == method:
            raise InterruptedError
        return order(step)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(diary, "order", interrupt)
        with pytest.raises(InterruptedError):
            diary.reshard(count)


def hold_command(diary: Spread, kv: Any) -> None:
    """Hold a command for a move that is in the routing table, but that its source has not begun."""
    reshard_until(diary, 3, BEGIN_SENDING)
    who = person_in(kv._router.fetch_table().move.slots)
    kv._router.send(encode_call("note", (who, 0), {}), None, WAIT_TIMEOUT, QUORUM)


def pause_router(kv: Any, patch: pytest.MonkeyPatch) -> threading.Event:
    resumed, apply = threading.Event(), kv._router._apply_table
    patch.setattr(kv._router, "_apply_table", lambda table: resumed.wait() and apply(table))
    return resumed


def test_query_follows_a_command_whose_move_has_not_begun() -> None:
    with spread(0, 2) as diary:
        hold_command(diary, kv := diary.handle())
        until((count := kv.count.remote()).done)
        diary.reshard(3)
        assert count.result() == 1


@pytest.mark.parametrize("method", ["count", "sign"])
@pytest.mark.parametrize("is_held", [False, True], ids=["sent to a removed shard", "held"])
def test_call_follows_a_command_after_its_move(method: str, is_held: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with spread(0, 2) as diary:
        kv, results = diary.handle(), list[Any]()
        if is_held:
            hold_command(diary, kv)
        resumed = pause_router(kv, monkeypatch)
        diary.reshard(3 if is_held else 1)
        if not is_held:
            owners = kv._router.routing.shard_by_slot
            kv.note.remote(person_in({slot for slot, owner in enumerate(owners) if owner == 1}), 0)
        kv._router.fetch_table()

        def resume() -> None:
            until(lambda: kv._router._waiters or (results and results[0].done()))
            resumed.set()

        side_by_side(lambda: results.append(getattr(kv, method).remote()), resume)
        assert results[0].result() == 1


@pytest.fixture
def diary() -> Iterator[Spread]:
    with spread(0, 2) as diary:
        diary.handle().options(chunked=True).note_all(dict.fromkeys(PEOPLE, 0))
        yield diary


def notes(diary: Spread) -> set[tuple[int, ...]]:
    return {*map(tuple, diary.handle().read_all(PEOPLE).values())}


def test_command_of_a_stale_handle_runs_in_order_although_nobody_waits_for_it(diary: Spread) -> None:
    diary.reshard(3)
    (kv := diary.handle()).sign.remote()
    for who in PEOPLE:
        kv.note(who, 1)
    assert notes(diary) == {(0, -1, 1)}


def test_command_of_a_stale_handle_waits_for_an_interrupted_reshard(diary: Spread) -> None:
    reshard_until(diary, 3, DECIDE_MOVE)
    kv = diary.handle().options(timeout=HANG_TIMEOUT)
    side_by_side(kv.sign, lambda: until(lambda: kv._router.table.version) and diary.reshard(3))
    assert notes(diary) == {(0, -1)}


def test_reshard_waits_for_a_command_that_has_reached_only_some_shards(diary: Spread) -> None:
    late, arrives = diary.groups[1], threading.Event()
    kv, submit, order = diary.handle().options(timeout=HANG_TIMEOUT), late.submit, diary.order

    def lose_signing(node: int, request: bytes, done: Any) -> Any:
        return submit(node, request, done) if arrives.is_set() or b"sign" not in request else done(ConnectionError())

    def deliver_once_the_reshard_waits(step: ShardCommand) -> Any:
        result = order(step)
        if step.method == HOLD_TABLE and not arrives.is_set():
            assert (result, diary.shard(0).last_move, kv._router.fetch_table().groups) == (1, 0, 3)
            arrives.set()
        return result

    late.submit, diary.order = lose_signing, deliver_once_the_reshard_waits
    signed = kv.sign.remote()
    diary.reshard(3)
    assert (signed.result(), notes(diary)) == (len(PEOPLE), {(0, -1)})


class Mailbag(Diary):
    @rayraft.query(merge=sum)
    def collect(self) -> int:
        count = sum(map(len, self.notes.values()))
        for notes in self.notes.values():
            notes.clear()
        return count


@pytest.fixture
def known_to_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """These groups cannot undo a write, so their nodes know the writer from the start."""
    add = Spread.add

    def add_informed(bag: Any, *args: Any, **kwargs: Any) -> None:
        add(bag, *args, **kwargs)
        bag.groups[-1].log.machine.queries.query_check.add_writers(["collect"])

    monkeypatch.setattr(Spread, "add", add_informed)


@pytest.mark.usefixtures("known_to_nodes")
@pytest.mark.parametrize("is_known", [False, True])
def test_query_that_writes_runs_once_although_only_some_shards_have_moved_keys(is_known: bool) -> None:
    with spread(0, 3, Mailbag) as bag:
        kv, writer = bag.handle().options(timeout=HANG_TIMEOUT), bag.handle().options(chunked=True)
        if is_known:
            writer.note_all(dict.fromkeys(PEOPLE, 0))
            assert kv.collect() == len(PEOPLE)
        writer.note_all(dict.fromkeys(PEOPLE, 1))
        reshard_until(bag, 4, DECIDE_MOVE)
        counts: list[int] = []
        collect = (lambda: kv.collect.remote().result()) if is_known else kv.collect
        side_by_side(
            lambda: counts.append(collect()), lambda: until(lambda: kv._router.table.version) and bag.reshard(4)
        )
        assert (counts, notes(bag)) == ([len(PEOPLE)], {()})


@pytest.mark.usefixtures("known_to_nodes")
def test_query_that_writes_to_all_shards_honors_its_key() -> None:
    with spread(0, 2, Mailbag) as bag:
        bag.reshard(3)
        kv = bag.handle().options(chunked=True)
        kv.note_all(dict.fromkeys(PEOPLE, 0))
        keyed = kv.options(chunked=False, idempotency_key="key")
        assert [keyed.collect(), keyed.collect(), keyed.count(), kv.collect()] == [len(PEOPLE)] * 3 + [0]


def test_hold_of_a_dead_client_expires_and_an_unsettled_table_grants_none(diary: Spread) -> None:
    def holds() -> int:
        return diary.order(ShardCommand(0, HOLD_TABLE, (), is_query=True))

    diary.handle()._router.hold_table(5.0, WAIT_TIMEOUT)
    reshard_until(diary, 3, HOLD_TABLE)
    diary.order(ShardCommand(0, HOLD_TABLE, ("late", 60_000)))
    assert holds() == 1
    diary.groups[0].log.commit(time=5_001)
    assert holds() == 0


@pytest.fixture
def stale(diary: Spread) -> Any:
    """Return a handle whose first command has outlasted its hold, and so loses the race with a reshard."""
    router = (kv := diary.handle())._router
    expired, hold_table = [(router.table, lambda: None)], router.hold_table
    router.hold_table = lambda *limits: expired.pop() if expired else hold_table(*limits)
    return kv


def test_refused_command_never_runs_after_later_commands(diary: Spread, stale: Any) -> None:
    diary.reshard(3)
    result = stale.sign.remote()
    for who in PEOPLE:
        stale.note(who, 1)

    async def wait() -> Any:
        return await asyncio.gather(result, asyncio.to_thread(result.result), return_exceptions=True)

    assert [(type(error), error.outcome_known) for error in asyncio.run(wait())] == [(CommandTimeout, True)] * 2
    assert notes(diary) == {(0, 1)}


def test_blocking_call_resends_a_refused_command(diary: Spread, stale: Any) -> None:
    diary.reshard(3)
    assert (stale.sign(), notes(diary)) == (len(PEOPLE), {(0, -1)})


def note_in_batch(kv: Any) -> None:
    with kv.batch() as batch:
        batch.note("newcomer", 1)


@pytest.mark.parametrize(
    "later", [lambda kv: kv.note("newcomer", 1), lambda kv: kv.note.remote("newcomer", 1).result(), note_in_batch]
)
def test_refused_query_does_not_see_its_callers_later_command(diary: Spread, later: Any) -> None:
    kv = diary.handle()
    diary.reshard(3)
    count = kv.count.remote()
    later(kv)
    assert (count.result(), kv.count()) == (len(PEOPLE), len(PEOPLE) + 1)


def test_refused_query_continues_after_a_short_wait(diary: Spread) -> None:
    reshard_until(diary, 1, DECIDE_MOVE)
    until((count := diary.handle().options(timeout=HANG_TIMEOUT).count.remote()).done)
    with pytest.raises(CommandTimeout, match=r" 0\.01 s"):
        count.result(timeout=0.01)
    diary.reshard(1)
    assert count.result() == len(PEOPLE)


def test_handle_may_be_pickled_with_a_table_that_lists_more_shards(diary: Spread) -> None:
    table = diary.reshard(3)
    kv: Any = ShardedHandle((), diary.spread, router=diary.spread.router([*map(diary.connect, range(2))], table))
    assert kv.read_all(PEOPLE) == {who: [0] for who in PEOPLE}
