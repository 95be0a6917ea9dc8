"""Handles with ``durability="archive"``, against real replicas behind a fake archive."""

import asyncio
import gc
import pickle
from collections.abc import Iterator
from typing import Any

import pytest

import rayraft
from rayraft.client.durability import archived_client
from rayraft.client.waiting import run_in_thread
from rayraft.errors import ArchiveFenced, ArchiveUnavailable, BadConfiguration, ClientClosed, CommandTimeout
from rayraft.machine.wire.archived_calls import ArchivedCall
from rayraft.testing import Sandbox
from rayraft.workflows.values.code import flag_as_archived, is_flagged_as_archived, modules_digest
from tests.client.fake_archive import FakeArchive
from tests.client.support import WAIT_TIMEOUT, as_another_caller, scenario
from tests.sharding.support import Spread, side_by_side
from tests.support import until


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as made:
        yield made


def start(sandbox: Sandbox, cls: type) -> tuple[Any, Any, FakeArchive]:
    """Return an ordinary handle, an archived handle and their archive."""
    handle: Any = sandbox.start(cls)
    return handle, handle.options(durability="archive"), FakeArchive(handle._group.node)


# --- options ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "steps",
    [
        [{"durability": "disk"}],
        [{"durability": True}],
        [{"durability": "archive", "read": "follower"}],
        [{"durability": "archive"}, {"max_staleness_s": 1}],
        [{"read": "follower"}, {"durability": "archive"}],
    ],
)
def test_invalid_durability_options_raise_bad_configuration(sandbox: Sandbox, steps: list[dict[str, Any]]) -> None:
    kv: Any = sandbox.start(rayraft.KeyValue)
    for options in steps[:-1]:
        kv = kv.options(**options)
    with pytest.raises(BadConfiguration, match="durability"):
        kv.options(**steps[-1])


def test_sandbox_accepts_the_archive_durability_option(sandbox: Sandbox) -> None:
    kv: Any = sandbox.start(rayraft.KeyValue).options(durability="archive")
    kv.put("a", 1)
    assert kv.get("a") == 1
    assert rayraft.watch(kv).next(WAIT_TIMEOUT).value == 1


def test_every_kind_of_command_is_sent_with_archive_durability(sandbox: Sandbox) -> None:
    _, kv, archive = start(sandbox, rayraft.KeyValue)
    traces: list[Any] = []

    async def put() -> None:
        await kv.put.remote("async", 1)

    kv.put("call", 1)
    asyncio.run(put())
    with kv.batch() as batch:
        batch.put("batch", 1)
    rayraft.transaction(lambda view: view.put("transaction", view["call"]))(kv)
    kv.options(fence="lock:1").put("fenced", 1)
    kv.options(trace=traces.append).put("traced", 1)
    kv.options(timeout=9, read="linearizable").put("derived", 1)
    pickle.loads(pickle.dumps(kv)).put("pickled", 1)
    assert len(kv.scan("")) == 8
    assert len(traces) == 1
    assert not archive.ordinary_requests
    kv.options(durability="quorum").put("ordinary", 1)
    assert archive.commands(archived=False) == ["put"]


def test_pickle_of_a_default_handle_omits_the_durability_option(sandbox: Sandbox) -> None:
    ordinary, kv, _ = start(sandbox, rayraft.KeyValue)
    assert len(ordinary.__reduce__()[1]) == 3
    assert pickle.dumps(kv.options(durability="quorum")) == pickle.dumps(ordinary)


# --- replies ----------------------------------------------------------------------------------------------------------


def test_stalled_archive_upload_delays_only_callers_with_archive_durability(sandbox: Sandbox) -> None:
    ordinary, kv, archive = start(sandbox, rayraft.KeyValue)
    kv.put("n", 0)
    archive.pause()
    results = [kv.increment.remote("n") for _ in range(1000)]
    read = as_another_caller(kv.get.remote, "n")
    archive.wait_until_holding(ArchivedCall.COMMAND)
    archive.wait_until_holding(ArchivedCall.QUERY)
    assert as_another_caller(ordinary.increment, "other") == 1
    assert not any(result.done() for result in (*results, read))
    archive.resume()
    assert [result.result() for result in results] == [*range(1, 1001)]
    assert len(archive.archived_requests) < 12


def put_in_batch(kv: Any) -> None:
    with kv.batch() as batch:
        batch.put("n", 2)


@pytest.mark.parametrize(
    "later", [lambda kv: kv.put("n", 2), lambda kv: kv.put.remote("n", 2), put_in_batch, lambda kv: kv.get("n")]
)
def test_a_call_does_not_overtake_its_callers_command_with_archive_durability(sandbox: Sandbox, later: Any) -> None:
    ordinary, kv, archive = start(sandbox, rayraft.KeyValue)
    ordinary.put("n", 0)
    kv.get("n")
    archive.pause()
    kv.put.remote("n", 1)
    with pytest.raises(CommandTimeout, match="This call was not sent") as raised:
        later(ordinary.options(timeout=0.01))
    assert raised.value.outcome_known
    archive.resume()
    assert ordinary.get("n") == 1


def test_calls_that_alternate_between_durability_levels_keep_their_order(sandbox: Sandbox) -> None:
    ordinary, kv, _ = start(sandbox, rayraft.KeyValue)
    levels = [kv, kv, kv, ordinary, ordinary] * 10
    results = [(kv.get.remote("n", 0), level.increment.remote("n")) for level in levels]
    assert [tuple(rayraft.get([*pair])) for pair in results] == [(count, count + 1) for count in range(len(levels))]


def test_calls_with_archive_durability_raise_until_archiving_is_enabled(sandbox: Sandbox) -> None:
    ordinary, kv, archive = start(sandbox, rayraft.KeyValue)
    kv.put("n", 1)
    changes = rayraft.watch(kv)
    archive.switch_off()
    for call in (lambda: kv.increment("n"), lambda: kv.get("n"), lambda: kv.increment("n"), changes.next):
        with pytest.raises(BadConfiguration, match="no archive"):
            call()
    assert ordinary.get("n") == 1
    archive.resume()
    assert kv.increment("n") == 2
    assert changes.next(WAIT_TIMEOUT).value == 2


def test_watch_that_raised_while_archiving_was_disabled_resumes_once_it_is_enabled(sandbox: Sandbox) -> None:
    ordinary, coord, archive = start(sandbox, rayraft.Coordinator)
    archive.switch_off()
    changes = rayraft.Election(coord, "e").changes()
    with pytest.raises(BadConfiguration):
        changes.next(WAIT_TIMEOUT)
    archive.resume()
    with rayraft.Election(ordinary, "e").lead("me"):  # type: ignore[union-attr]
        assert changes.next(WAIT_TIMEOUT).value[0] == "me"


def test_command_timeout_during_an_object_store_outage_names_the_outage_as_its_cause(sandbox: Sandbox) -> None:
    ordinary, kv, archive = start(sandbox, rayraft.KeyValue)
    kv.put("n", 0)
    archive.go_down()
    result = kv.increment.remote("n")
    until(lambda: kv._access.current_client.node_errors.reasons)
    with pytest.raises(CommandTimeout, match="the store is down") as raised:
        result.result(0.01)
    assert isinstance(raised.value.__cause__, ArchiveUnavailable)
    archive.resume()
    assert result.result() == ordinary.get("n") == 1


# --- lifetime ---------------------------------------------------------------------------------------------------------


def test_closing_a_client_also_closes_its_cached_client_for_archive_durability() -> None:
    with scenario() as made:
        sibling = archived_client(made.client)
        assert archived_client(made.client) is archived_client(sibling) is sibling
        result = sibling.command(b"call", WAIT_TIMEOUT)
    with pytest.raises(ClientClosed):
        result.result()
    assert archived_client(made.client).closed


def test_unreferenced_client_stays_open_until_its_archive_durability_calls_complete(sandbox: Sandbox) -> None:
    ordinary, kv, archive = start(sandbox, rayraft.KeyValue)
    kv.put("n", 0)
    archive.pause()
    result, parent = kv.increment.remote("n"), ordinary._access.current_client
    ordinary._group._client_providers.clear()
    del ordinary, kv
    gc.collect()
    assert parent._retired
    assert parent._run_due_work() is not None
    archive.wait_until_holding(ArchivedCall.COMMAND)
    archive.resume()
    assert result.result() == 1
    until(lambda: parent.closed and parent.archived_sibling.closed)


# --- sharding ---------------------------------------------------------------------------------------------------------


class ArchivedSpread(Spread):
    def __init__(self, seed: int, groups: int) -> None:
        self.archives: list[FakeArchive] = []
        super().__init__(seed, groups)

    def add(self, number: int, of: int, *, empty: bool = False) -> None:
        super().add(number, of, empty=empty)
        self.archives.append(FakeArchive(self.groups[number]))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_calls_keep_their_order_and_archive_durability_during_resharding(seed: int) -> None:
    shards, people = ArchivedSpread(seed, 2), [f"person {number}" for number in range(8)]
    ordinary = shards.handle()
    diary = ordinary.options(durability="archive", chunked=True)

    def write() -> None:
        results = [diary.note.remote(who, number) for number in range(6) for who in people]
        for result in results:
            result.result()
        diary.note_all(dict.fromkeys(people, 6))
        with diary.batch() as batch:
            for who in people:
                batch.note(who, 7)

    try:
        side_by_side(write, lambda: shards.reshard(3))
        shards.reshard(4)
        write()  # the handle learns of this move only from rejected calls
        assert ordinary.read_all(people) == {who: [*range(8)] * 2 for who in people}
        assert not any({"note", "note_all"} & {*each.commands(archived=False)} for each in shards.archives)
        assert any("note" in each.commands(archived=True) for each in shards.archives[2:])
    finally:
        ordinary.close()
        shards.end()


# --- locks and queues -------------------------------------------------------------------------------------------------


def test_lock_grant_is_delivered_only_after_it_is_archived(sandbox: Sandbox) -> None:
    ordinary, coord, archive = start(sandbox, rayraft.Coordinator)
    lock, archived_lock = rayraft.Lock(ordinary, "l"), rayraft.Lock(coord, "l")
    first: Any = lock.acquire()
    assert archived_lock.acquire(blocking=False) is None
    second = run_in_thread(archived_lock.acquire)
    until(lambda: archived_lock.waiting())
    archive.pause()
    first.release()
    archive.wait_until_holding(ArchivedCall.POLL)
    assert lock.locked()
    assert not second.done()
    archive.resume()
    assert second.result(WAIT_TIMEOUT).token > first.token


def test_marking_a_job_as_done_blocks_until_the_completion_is_archived(sandbox: Sandbox) -> None:
    _, coord, archive = start(sandbox, rayraft.Coordinator)
    jobs = rayraft.Queue(coord, "q")
    jobs.put_many([1, 2])
    job = jobs.take()
    archive.pause()
    done = run_in_thread(job.done)
    archive.wait_until_holding(ArchivedCall.COMMAND)
    assert not done.done()
    archive.resume()
    assert done.result(WAIT_TIMEOUT)
    assert jobs.get() == 2
    assert not archive.ordinary_requests


def test_closing_an_archive_durability_handle_also_releases_locks_of_the_original_handle(sandbox: Sandbox) -> None:
    ordinary, coord, _ = start(sandbox, rayraft.Coordinator)
    held: list[Any] = [rayraft.Lock(ordinary, "a").acquire(), rayraft.Lock(coord, "b").acquire()]
    parent = ordinary._access.current_client
    coord.close()
    other = sandbox.connect("Coordinator")
    assert all(rayraft.Lock(other, name).acquire(timeout=WAIT_TIMEOUT) for name in "ab")
    assert all(each.lost.is_set() for each in held)
    until(lambda: parent.closed and parent.archived_sibling.closed)


def test_lock_release_does_not_block_during_an_archive_outage(sandbox: Sandbox) -> None:
    ordinary, coord, archive = start(sandbox, rayraft.Coordinator)
    held: Any = rayraft.Lock(coord, "l").acquire()
    client = coord._access.current_client
    coord.withdraw.remote("nobody#1").result()  # until a method has had a reply, only one of its calls is in flight
    archive.go_down()
    while len(client.backlog.commands.sent_requests) < client.config.window:
        coord.withdraw.remote("nobody#1")
    until(lambda: client.node_errors.reasons)
    held.release()
    assert as_another_caller(rayraft.Lock(ordinary, "l").acquire, timeout=WAIT_TIMEOUT)


def test_lock_acquire_raises_while_archiving_is_off_and_works_once_it_is_on(sandbox: Sandbox) -> None:
    _, coord, archive = start(sandbox, rayraft.Coordinator)
    archive.switch_off()
    for _ in range(2):
        with pytest.raises(BadConfiguration, match="no archive"):
            rayraft.Lock(coord, "l").acquire()
    archive.resume()
    assert rayraft.Lock(coord, "l").acquire()


@pytest.mark.parametrize("durability", ["quorum", "archive"])
def test_blocked_calls_raise_archive_fenced_when_another_cluster_takes_over_the_archive(
    sandbox: Sandbox, durability: str
) -> None:
    ordinary, _, archive = start(sandbox, rayraft.Coordinator)
    coord = ordinary.options(durability=durability)
    lock, changes = rayraft.Lock(coord, "l"), rayraft.Election(coord, "e").changes()
    held: Any = lock.acquire()
    waiting = [run_in_thread(each) for each in (lock.acquire, rayraft.Queue(coord, "q").take, changes.next)]
    until(lock.waiting)
    archive.fence()
    assert [type(each.exception(WAIT_TIMEOUT)) for each in waiting] == [ArchiveFenced] * 3
    assert held.lost.wait(WAIT_TIMEOUT)


# --- workflows --------------------------------------------------------------------------------------------------------


@rayraft.step
def double(number: int) -> int:
    return 2 * number


def child(number: int) -> int:
    return double(number)


def parent(coord: Any) -> int:
    first = double(rayraft.receive())
    return int(rayraft.Flow(coord, "child", child, first).start().result())


def test_flagging_a_payload_for_archive_durability_keeps_the_hash_of_its_python_modules() -> None:
    for data in (b"pickle.", b"pickle.0123456789ab\0modules"):
        assert not is_flagged_as_archived(data)
        assert is_flagged_as_archived(flag_as_archived(data))
        assert modules_digest(flag_as_archived(data)) == modules_digest(data)


def test_workflow_steps_and_child_workflows_inherit_archive_durability(sandbox: Sandbox) -> None:
    ordinary, coord, archive = start(sandbox, rayraft.Coordinator)
    run = rayraft.Flow(coord, "parent", parent, ordinary).start()
    run.send(1)
    assert run.result(WAIT_TIMEOUT) == 4
    assert archive.commands(archived=True).count("end_run") == 2
    assert not {"record_step", "end_run", "read_in_run"} & {*archive.commands(archived=False)}
    assert rayraft.Flow(ordinary, "ordinary", child, 1).start().result(WAIT_TIMEOUT) == 2
    assert "record_step" in archive.commands(archived=False)


def test_worker_runs_no_step_until_its_workflow_assignment_is_archived(sandbox: Sandbox) -> None:
    ordinary, coord, archive = start(sandbox, rayraft.Coordinator)
    run = rayraft.Flow(coord, "run", child, 1).start(delay=60)
    archive.pause()
    advancing = run_in_thread(lambda: sandbox.advance(61))
    archive.wait_until_holding(ArchivedCall.QUERY)
    assert rayraft.Flow(ordinary, "run").status()["steps"] == 0
    archive.resume()
    advancing.result(WAIT_TIMEOUT)
    assert run.result(WAIT_TIMEOUT) == 2


def test_workflow_fails_while_archiving_is_off_and_can_be_retried_later(sandbox: Sandbox) -> None:
    ordinary, coord, archive = start(sandbox, rayraft.Coordinator)
    rayraft.Flow(coord, "run", child, 1).start(delay=60)
    archive.switch_off()
    sandbox.advance(61)
    run = rayraft.Flow(ordinary, "run")
    with pytest.raises(rayraft.FlowStopped, match="has no archive now"):
        run.result(WAIT_TIMEOUT)
    archive.resume()
    assert run.retry()
    assert run.result(WAIT_TIMEOUT) == 2


def test_workflow_raises_archive_fenced_when_another_cluster_takes_over_the_archive(sandbox: Sandbox) -> None:
    _, coord, archive = start(sandbox, rayraft.Coordinator)
    steps: list[int] = []

    @rayraft.step
    def fence() -> None:
        archive.fence()

    def workflow() -> None:
        fence()
        steps.append(2)

    with pytest.raises(ArchiveFenced):
        rayraft.Flow(coord, "run", workflow).result()
    assert not steps
