"""One driver at a time carries out the latest target, and a reshard that fails early changes nothing."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from rayraft.errors import BadCall, NoQuorum, NotEnoughMachines
from rayraft.machine.sharding.commands import RESHARD_REQUEST
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING, DECIDE_MOVE
from rayraft.machine.sharding.reshard_request import (
    DONE,
    INTERRUPTED,
    LEASE_MS,
    REFUSED,
    RUNNING,
    ReshardRequest,
    decode_request,
)
from rayraft.machine.sharding.routing_table import decode_stored_table
from rayraft.ray.process.observer import describe_reshard_changes
from rayraft.sharding.driver import ReshardDriver, error_of
from rayraft.sharding.operations import Concurrently, ShardCommand, StartShards, run_plan
from rayraft.sharding.resharding import reshard_concurrently, undo_reshard
from tests.sharding.support import Spread, spread
from tests.sharding.test_resharding import PEOPLE

pytestmark = pytest.mark.long


@pytest.fixture
def diary() -> Iterator[Spread]:
    with spread(0, 2) as diary:
        with diary.handle() as handle:
            handle.options(chunked=True).note_all(dict.fromkeys(PEOPLE, 0))
        yield diary
        with diary.handle() as handle:
            assert handle.read_all(PEOPLE) == {who: [0] for who in PEOPLE}


def submit(diary: Spread, shards: int, id: str = "first") -> Any:
    request = ReshardRequest(id=id, cluster_id="cluster", shards=shards, previous=2)
    return decode_request(diary.order(ShardCommand(0, RESHARD_REQUEST, (request.encode(),))))


def stored(diary: Spread) -> Any:
    return decode_request(diary.shard(0).request)


def table(diary: Spread) -> Any:
    return decode_stored_table(diary.shard(0).table, 2)


def drive(diary: Spread, request: Any, before: Callable[[Any], Any] = lambda step: None, **caller: Any) -> None:
    """Carry out a request, and call ``before`` with each step of its plan."""
    driver = ReshardDriver(diary.order, request, "a process", **caller)

    def execute(step: Any) -> Any:
        if isinstance(step, StartShards):
            for number in range(len(diary.groups), step.groups.stop):
                diary.add(number, 2, empty=True)
        elif isinstance(step, Concurrently):
            return [*map(diary.order, step.commands)]
        return diary.order(driver.fenced(step)) if isinstance(step, ShardCommand) else None

    plan = reshard_concurrently(2, request.shards, float, driver.count_slots, 2048, on_phase=driver.begin_phase)
    assert driver.claim()
    driver.run(
        lambda: run_plan(plan, lambda step: before(step) or execute(step)),
        lambda: run_plan(undo_reshard(2, request.previous), execute),
    )


def raising(error: BaseException, is_due: Callable[[Any], bool]) -> Callable[[Any], None]:
    def before(step: Any) -> None:
        if is_due(step):
            raise error

    return before


def is_step(method: str, move: int) -> Callable[[Any], bool]:
    return lambda step: isinstance(step, ShardCommand) and (step.method, *step.args[:1]) == (method, move)


def test_lease_admits_one_driver_until_it_expires_or_is_taken_over(diary: Spread) -> None:
    request = submit(diary, 3)
    first, second, third = (ReshardDriver(diary.order, request, "a process") for _ in range(3))
    assert (first.claim(), second.claim(), first.claim()) == (True, False, True)
    assert submit(diary, 3, "a repeat") == stored(diary)
    assert (stored(diary).id, second.claim()) == ("first", False)
    diary.groups[0].log.commit(time=LEASE_MS)
    assert (second.claim(), first.claim(), third.claim(takes_over=True), second.claim()) == (True, False, True, False)


@pytest.mark.parametrize(
    "is_due", [lambda step: isinstance(step, StartShards), is_step(DECIDE_MOVE, 2)], ids=["early", "during a move"]
)
def test_new_target_stops_the_driver_and_is_reached(diary: Spread, is_due: Callable[[Any], bool]) -> None:
    drive(diary, submit(diary, 3), lambda step: is_due(step) and submit(diary, 2, "rollback") and None)
    assert (stored(diary).id, stored(diary).state, stored(diary).driver) == ("rollback", RUNNING, "")
    drive(diary, stored(diary))
    assert (stored(diary).state, table(diary).settled, table(diary).groups) == (DONE, True, 2)


@pytest.mark.parametrize(
    ("error", "is_due"),
    [
        (NotEnoughMachines("too few"), lambda step: isinstance(step, StartShards)),
        (NoQuorum("no leader"), is_step(BEGIN_SENDING, 1)),
        (BadCall("a row cannot move"), is_step(DECIDE_MOVE, 1)),
    ],
)
def test_failure_before_any_key_has_moved_changes_nothing(diary: Spread, error: Exception, is_due: Any) -> None:
    owners = table(diary).owners
    with pytest.raises(type(error)):
        drive(diary, submit(diary, 3), raising(error, is_due))
    assert (stored(diary).state, repr(error_of(stored(diary)))) == (REFUSED, repr(error))
    assert (table(diary).settled, table(diary).groups, table(diary).owners) == (True, 2, owners)
    with diary.handle() as handle:
        assert handle.count() == len(PEOPLE)


@pytest.mark.parametrize(
    ("error", "caller", "state", "event"),
    [
        (NoQuorum("down"), {}, RUNNING, "will be retried after an error: NoQuorum: down"),
        (BadCall("a row"), {}, REFUSED, "was refused: BadCall: a row"),
        (NoQuorum("down"), {"on_update": id}, INTERRUPTED, "was interrupted: NoQuorum: down"),
        (KeyboardInterrupt(), {"on_update": id}, INTERRUPTED, "was interrupted"),
    ],
)
def test_later_failure_ends_its_move_and_is_recorded(
    diary: Spread, error: BaseException, caller: Any, state: str, event: str
) -> None:
    with pytest.raises(type(error)):
        drive(diary, submit(diary, 3), raising(error, is_step(DECIDE_MOVE, 2)), **caller)
    request = stored(diary)
    assert (request.state, table(diary).move, request.slots_left) == (state, None, table(diary).to_move())
    assert [*describe_reshard_changes(None, request)] == [
        "the reshard to 3 shards was requested",
        f"the reshard to 3 shards {event}",
    ]
    drive(diary, submit(diary, 3, "again"))
    assert (stored(diary).state, stored(diary).error, table(diary).settled) == (DONE, "", True)
