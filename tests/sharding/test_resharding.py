"""Keys go to other groups while programs use them: no call is lost, done twice, or overtaken by a later one."""

import asyncio
import itertools
import random
import threading
from collections.abc import Callable
from typing import Any

import pytest

import rayraft
from rayraft.client.client import Client
from rayraft.errors import BadCall, CommandFailed, NoQuorum, RayraftError
from rayraft.machine.api.timers import Timer
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, slot_for_key
from rayraft.machine.sharding.routing_table import SLOT_IN_TRANSIT
from rayraft.sharding.router import Router, Routing
from tests.machine.support import for_both_stores
from tests.sharding.support import Spread, side_by_side, spread
from tests.soak import Seeds
from tests.support import HANG_TIMEOUT, until

PEOPLE = [f"person-{number}" for number in range(12)]


def check_groups(diary: Spread) -> None:
    """Check that each slot is in one group, and each group has just the keys of its slots."""
    owned = [diary.shard(number).owned_slots for number in range(len(diary.groups))]
    assert all(sum(bool(has and has[slot]) for has in owned) == 1 for slot in range(HASH_SLOT_COUNT))
    for number, has in enumerate(owned):
        assert all(has is not None and has[slot_for_key(who)] for who in diary.held(number).notes)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_writes_during_a_reshard_apply_exactly_once_and_in_order(seed: int) -> None:
    check_notes(seed)


def check_notes(seed: int) -> None:
    with spread(seed, 2) as diary:
        resharded = threading.Event()
        written = dict.fromkeys(PEOPLE, 0)

        def write(people: list[str]) -> None:
            kv = diary.handle()
            while not resharded.is_set() or written[people[0]] < 20:
                results = []
                for who in people:
                    for _ in range(3):
                        results.append(kv.note.remote(who, written[who]))
                        written[who] += 1
                assert [result.result() for result in results[2::3]] == [written[who] for who in people]
                assert kv.read(people[0]) == list(range(written[people[0]]))

        def move() -> None:
            try:
                diary.reshard(4)
                diary.reshard(3)
            finally:
                resharded.set()

        side_by_side(move, *(lambda people=PEOPLE[start::3]: write(people) for start in range(3)))
        assert diary.handle().read_all(PEOPLE) == {who: list(range(count)) for who, count in written.items()}
        check_groups(diary)


@pytest.mark.long
def test_interrupted_reshard_can_be_resumed() -> None:
    with spread(1, 2) as diary:
        kv: Any = diary.handle()
        for who in PEOPLE:
            kv.note(who, 0)
        for orders in range(3, 60, 5):
            diary.reshard(4, dies_after=orders)
        table = diary.reshard(4)
        assert table is not None
        assert table.settled
        assert kv.read_all(PEOPLE) == {who: [0] for who in PEOPLE}
        assert kv.count() == len(PEOPLE)
        check_groups(diary)


@pytest.mark.long
def test_multi_shard_calls_during_a_reshard_see_each_key_exactly_once() -> None:
    with spread(5, 2) as diary:
        over = threading.Event()
        kv = diary.handle()
        kv.options(chunked=True).note_all(dict.fromkeys(PEOPLE, 0))

        def look() -> None:
            mine = diary.handle()
            while not over.is_set():
                assert mine.count() == len(PEOPLE)
                assert set(mine.read_all(PEOPLE)) == set(PEOPLE)
                assert asyncio.run(await_count(mine)) == len(PEOPLE)

        def write() -> None:
            mine, number = diary.handle().options(chunked=True), 0
            while not over.is_set():
                number += 1
                assert mine.note_all(dict.fromkeys(PEOPLE, number)) == dict.fromkeys(PEOPLE, number + 1)
                with mine.batch() as batch:
                    for who in PEOPLE:
                        batch.note(who, number + 1)
                number += 1
                assert batch.results == [number + 1] * len(PEOPLE)

        def move() -> None:
            try:
                diary.reshard(5)
                diary.reshard(2)
            finally:
                over.set()

        side_by_side(move, look, write)
        assert kv.sign() == len(PEOPLE)
        for notes in kv.read_all(PEOPLE).values():
            assert notes == [*range(len(notes) - 1), -1]
        check_groups(diary)


@pytest.mark.long
def test_single_and_multi_shard_calls_keep_their_order_during_a_reshard(seeds: Seeds) -> None:
    for seed in seeds(2, soak=12):
        print("seed", seed)
        check_order(seed)


def check_order(seed: int) -> None:
    rng = random.Random(seed)
    with spread(seed, 2) as diary:
        diary.handle().options(chunked=True).note_all(dict.fromkeys(PEOPLE, 0))
        over = threading.Event()
        rounds = dict.fromkeys(PEOPLE, 0)
        signed: list[bool] = []

        def sign() -> None:
            kv = diary.handle().options(timeout=HANG_TIMEOUT)
            while not over.is_set():
                try:
                    assert kv.sign() == len(PEOPLE)
                    signed.append(True)
                except CommandFailed:  # some groups have it, because keys began to move at that moment
                    signed.append(False)

        def write(people: list[str]) -> None:
            kv, number = diary.handle().options(chunked=True), 0
            while not over.is_set():
                results = []
                for _ in range(4):
                    number += 1
                    results.append(kv.note_all.remote(dict.fromkeys(people, number)))
                    results += [kv.note.remote(who, number) for who in people]
                for result in results:
                    result.result()
            rounds.update(dict.fromkeys(people, number))

        def move() -> None:
            try:
                for groups in rng.sample(range(1, 7), 3):
                    diary.reshard(groups, dies_after=rng.choice([10, 1000]))
                diary.reshard(rng.choice([1, 3, 5]))
            finally:
                over.set()

        side_by_side(move, sign, lambda: write(PEOPLE[::2]), lambda: write(PEOPLE[1::2]))
        for who, notes in diary.handle().read_all(PEOPLE).items():
            twice = [number for number in range(1, rounds[who] + 1) for _ in range(2)]
            assert [note for note in notes if note >= 0] == [0, *twice]
            assert sum(signed) <= notes.count(-1) <= len(signed)
        check_groups(diary)


def sends_again_what_may_be_done(patch: pytest.MonkeyPatch) -> None:
    """A client does not wait for the answers of the old group before it calls the new one."""
    give_back = Client.drain

    def careless(self: Client, **options: bool) -> Any:
        with self.lock:
            lane = self.backlog.commands
            lane.sent_requests, lane.queued_packets = lane.requeued_from(0)
            return give_back(self, **options)

    patch.setattr(Client, "drain", careless)


def sends_new_calls_first(patch: pytest.MonkeyPatch) -> None:
    """Calls that were refused are sent in the wrong order."""
    start = Router.__init__

    def careless(self: Router, *args: Any) -> None:
        start(self, *args)
        self._packet_sequence = itertools.count(-1, -1)

    patch.setattr(Router, "__init__", careless)


@pytest.mark.long
@pytest.mark.parametrize("plant", [sends_again_what_may_be_done, sends_new_calls_first])
@pytest.mark.release
def test_planted_duplication_and_reordering_bugs_are_caught(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    for seed in range(40):  # a seed does not fix the schedule of the threads
        try:
            check_notes(seed)
        except AssertionError, RayraftError:
            return
    pytest.fail("40 seeds do not find it")


async def await_count(diary: Any) -> int:
    found: int = await diary.count.remote()
    return found


def test_batch_whose_keys_were_split_by_a_reshard_fails_without_effect() -> None:
    with spread(3, 1) as diary:
        kv: Any = diary.handle()
        with kv.batch() as batch:
            for who in PEOPLE:
                batch.note(who, 0)
        assert batch.results == [1] * len(PEOPLE)
        diary.reshard(4)
        with pytest.raises(BadCall, match="now belong to several shards"), kv.batch() as batch:  # noqa: PT012
            for who in PEOPLE:
                batch.note(who, 1)
        with pytest.raises(BadCall, match=r"keys of this batch now belong to several shards.*no effect"):
            _ = batch.results
        with pytest.raises(BadCall, match="note_all: its keys are in 4 shards"):
            kv.note_all(dict.fromkeys(PEOPLE, 1))
        assert kv.read_all(PEOPLE) == {who: [0] for who in PEOPLE}


def test_handle_derived_with_options_follows_a_reshard() -> None:
    with spread(4, 2) as diary:
        kv: Any = diary.handle()
        kv.note("ann", 0)
        assert kv.options(timeout=7).read("ann") == [0]
        diary.reshard(3)
        assert kv.options(timeout=7).note("ann", 1) == 2
        assert kv.count() == 1


def test_call_for_a_moving_key_retries_a_failed_routing_table_fetch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with spread(9, 2) as diary:
        kv: Any = diary.handle()
        router, ask, asked = kv._router, kv._router.fetch_table, []

        def ask_twice() -> Any:
            asked.append(True)
            if len(asked) == 1:
                raise NoQuorum("the first group has no leader")
            return ask()

        monkeypatch.setattr(router, "fetch_table", ask_twice)
        router.routing = Routing([SLOT_IN_TRANSIT] * HASH_SLOT_COUNT, router.routing.handles)
        assert kv.note("ann", 0) == 1


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 3), (2, 1)])
def test_reshard_blocked_by_a_pending_timer_changes_nothing(before: int, after: int) -> None:
    with spread(8, before) as diary:
        kv: Any = diary.handle()
        for who in PEOPLE:
            kv.note(who, 0)
        machine: Any = diary.groups[-1].log.machine.machine
        machine.services.timers.add(Timer(10**9, "later", b""))
        with pytest.raises(BadCall, match=rf"shard {before - 1} of this Diary has pending rayraft.after timers"):
            diary.reshard(after)
        assert (len(diary.groups), diary.shard(0).table) == (before, b"")
        assert kv.note(PEOPLE[0], 1) == 2
        assert kv.count() == len(PEOPLE)
        machine.services.timers.pop(1)
        diary.reshard(after)
        assert kv.note(PEOPLE[0], 2) == 3
        check_groups(diary)


@pytest.mark.long
@for_both_stores
def test_resharding_to_one_shard_allows_transactions_over_all_keys(store_class: type) -> None:
    """What needs all keys in one group works again, also a transaction over all keys."""

    @rayraft.transaction
    def count(kv: Any) -> int:
        kv["keys"] = len(kv.scan())
        return int(kv["keys"])

    with spread(7, 2, store_class) as store:
        kv: Any = store.handle()
        for who in PEOPLE:
            kv.put(who, 0)
        store.reshard(1)
        assert count(kv) == len(PEOPLE)
        kv.put_many(dict.fromkeys(PEOPLE, 1))
        assert kv.increment(PEOPLE[0]) == 2


def test_pending_calls_are_rerouted_after_their_handle_is_dropped() -> None:
    with spread(6, 2) as diary:
        kv: Any = diary.handle()
        for who in PEOPLE:
            kv.note(who, 0)
        diary.reshard(4)
        for who in PEOPLE:
            kv.note.remote(who, 1)
        del kv
        other: Any = diary.handle()
        until(lambda: other.read_all(PEOPLE) == {who: [0, 1] for who in PEOPLE}, what="all notes")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_queries_see_their_callers_pending_commands_during_a_reshard(seed: int) -> None:
    with spread(seed, 2) as diary:
        kv, resharded = diary.handle(), threading.Event()

        def write_and_read() -> None:
            people: list[str] = []
            while not resharded.is_set():
                people += (new := [f"person-{len(people) + each}" for each in range(8)])
                for who in new:
                    kv.note.remote(who, 0)
                one, several, everyone = kv.read.remote(new[-1]), kv.read_all.remote(new), kv.count.remote()
                assert everyone.result() == len(people)
                assert (one.result(), several.result()) == ([0], {who: [0] for who in new})

        def move() -> None:
            try:
                diary.reshard(4)
                diary.reshard(3)
            finally:
                resharded.set()

        side_by_side(move, write_and_read)
