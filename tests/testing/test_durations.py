"""Timeouts under either name, durations as a timedelta, and renamed options, on objects that run without Ray."""

import asyncio
import pickle
import queue
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import rayraft
from rayraft import Flow, Flows
from rayraft.client.client import Client
from rayraft.client.handle import Handle
from rayraft.errors import BadCall, BadConfiguration, CommandTimeout
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.calls import encode_call
from rayraft.ray.admin import poison_commands, upgrades
from rayraft.ray.admin.deadlines import seconds_left
from rayraft.ray.sharding.cluster import ShardedCluster, check_routes
from rayraft.sharding.handle import ShardedHandle, ShardedObject
from rayraft.testing import Sandbox
from tests.client.support import Scripted, Store, access_to
from tests.coordination.support import WAIT_TIMEOUT

BRIEF, HOUR = timedelta(milliseconds=10), timedelta(hours=1)
KEYS = dict.fromkeys("abcdefgh", 0)
either_name = pytest.mark.parametrize("name", ["timeout", "timeout_s"])


class Reminders:
    def __init__(self) -> None:
        self.due: list[Any] = []

    @rayraft.command
    def put(self, **kwargs: Any) -> dict[str, Any]:
        return kwargs

    @rayraft.command
    def remind(self, delay: timedelta, **kwargs: Any) -> None:
        rayraft.after(delay, self._fire, **kwargs)

    def _fire(self, **kwargs: Any) -> None:
        self.due.append(kwargs)

    @rayraft.query
    def fired(self) -> list[Any]:
        return self.due


class Cache(rayraft.KeyValue):
    pass


@rayraft.step
def echo(**kwargs: Any) -> dict[str, Any]:
    return kwargs


def echo_arguments(**kwargs: Any) -> list[Any]:
    return [echo(**kwargs), echo.remote(**kwargs).result()]


def wait_for_steps(name: str) -> list[Any]:
    limit = {name: HOUR}
    first = rayraft.wait_first([echo.remote(n=1)], **limit)
    return [each.result(**limit) for each in (first, *rayraft.as_completed([echo.remote(n=2)], **limit))]


def sleep_and_receive(name: str) -> str:
    rayraft.sleep(HOUR)
    try:
        return rayraft.receive(**{name: HOUR})
    except TimeoutError as error:
        return str(error)


@pytest.fixture
def coord(sandbox: Sandbox) -> Any:
    return sandbox.start(rayraft.Coordinator)


@pytest.fixture
def sharded() -> Iterator[ShardedHandle]:
    handles = [Handle(access_to(Client(store.endpoints)), store) for store in (Store(), Store())]
    routes = check_routes(rayraft.KeyValue, len(handles))
    with ShardedHandle(handles, ShardedObject("kv", Store.commands, Store.queries, routes, str)) as handle:
        yield handle


# --- handles and results ----------------------------------------------------------------------------------------------


@either_name
def test_handle_accepts_its_timeout_as_either_timeout_or_timeout_s(sandbox: Sandbox, name: str) -> None:
    kv = sandbox.start(rayraft.KeyValue, start_timeout_s=HOUR, **{name: HOUR})
    for handle in (
        kv,
        sandbox.connect("KeyValue", **{name: HOUR}),
        sandbox.connect("KeyValue").options(**{name: HOUR}),
    ):
        assert handle._timeout_s == 3600.0
    kv.cluster.shutdown(**{name: HOUR})


def test_handle_pickles_identically_whether_durations_are_timedeltas_or_seconds(sandbox: Sandbox) -> None:
    kv = sandbox.start(rayraft.KeyValue)
    expected = pickle.dumps(kv.options(timeout_s=3600.0, max_staleness_s=3600.0))
    assert pickle.dumps(kv.options(timeout=HOUR, max_staleness_s=HOUR)) == expected


def test_a_negative_timedelta_is_rejected_like_a_negative_number(sandbox: Sandbox) -> None:
    with pytest.raises(BadConfiguration, match=r"above 0, not -3600\.0"):
        sandbox.start(rayraft.KeyValue, timeout=-HOUR)


@either_name
def test_waiting_for_a_command_result_accepts_either_timeout_or_timeout_s(name: str) -> None:
    client = Client(Scripted())  # never replies
    try:
        with pytest.raises(CommandTimeout, match=r"within 0\.01 s"):
            client.command(b"call", WAIT_TIMEOUT).result(**{name: BRIEF})
    finally:
        client.close()


@either_name
def test_waiting_for_the_next_watch_event_accepts_either_timeout_or_timeout_s(sandbox: Sandbox, name: str) -> None:
    with rayraft.watch(sandbox.start(rayraft.KeyValue)) as changes, pytest.raises(TimeoutError):
        changes.next(**{name: BRIEF})


def test_passing_both_timeout_and_timeout_s_raises(coord: Any, sharded: ShardedHandle) -> None:
    calls: list[Callable[..., Any]] = [
        *(coord.options, coord.look.remote("lock/a").result, sharded.options, sharded.count.remote().result),
        *(rayraft.Lock(coord, "a").acquire, rayraft.Queue(coord, "a").get, Flow(coord, "a").result),
        *(rayraft.step, echo.options, rayraft.receive),
    ]
    for call in calls:
        with pytest.raises(BadCall, match="two names for the same option"):
            call(timeout=1, timeout_s=1)


def test_user_arguments_named_like_rayraft_options_reach_methods_and_steps_unchanged(
    sandbox: Sandbox, coord: Any
) -> None:
    arguments = {"timeout": HOUR, "timeout_s": BRIEF, "ttl": HOUR, "in_parts": 1, "chunked": 2}
    assert sandbox.start(Reminders).put(**arguments) == arguments
    assert Flow(coord, "run", echo_arguments, **arguments).result() == [arguments, arguments]


# --- sharded objects --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["chunked", "in_parts"])
def test_chunked_option_and_its_alias_allow_a_command_to_span_several_shards(
    sharded: ShardedHandle, option: str
) -> None:
    with pytest.raises(BadCall, match=r"options\(chunked=True\)"):
        sharded.put_many(KEYS)
    sharded.options(**{option: True}).options(timeout=HOUR).put_many(KEYS)
    assert sharded.count() == len(KEYS)


def test_chunked_option_is_accepted_and_ignored_by_an_unsharded_group(sandbox: Sandbox) -> None:
    kv = sandbox.start(rayraft.KeyValue).options(chunked=True)
    kv.put_many(KEYS)
    assert kv.count() == len(KEYS)


def test_sharded_handle_stores_its_options_in_a_backward_compatible_format(sharded: ShardedHandle) -> None:
    handle = sharded.options(timeout=HOUR, max_staleness_s=HOUR, chunked=True)
    assert handle._settings == ({"timeout_s": 3600.0, "max_staleness_s": 3600.0},)


@either_name
def test_waiting_for_a_multi_shard_result_accepts_either_timeout_or_timeout_s(
    sharded: ShardedHandle, name: str
) -> None:
    assert sharded.options(chunked=True).put_many.remote(KEYS).result(**{name: HOUR}) is None
    assert sharded.count.remote().result(**{name: HOUR}) == len(KEYS)


# --- expiry and timers ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cls", [rayraft.KeyValue, rayraft.DiskKeyValue])
def test_keys_expire_after_a_timedelta(sandbox: Sandbox, cls: type) -> None:
    kv: Any = sandbox.start(cls)
    kv.put("put", 1, ttl=HOUR)
    kv.put_if.remote("put_if", 1, 0, ttl=HOUR).result()
    kv.compare_and_swap("compare_and_swap", None, 1, ttl=HOUR)
    with kv.batch() as batch:
        batch.put("batch", 1, ttl=HOUR)
    rayraft.transaction(lambda view: view.put("transaction", 1, ttl=HOUR))(kv)
    sandbox.advance(HOUR / 2)
    assert kv.count() == 5
    sandbox.advance(HOUR)
    assert kv.count() == 0


def test_client_converts_a_timedelta_ttl_to_seconds_but_not_a_timedelta_value(sandbox: Sandbox) -> None:
    sealed = rayraft.KeyValue.__rayraft_sealed__["put"]
    assert encode_call("put", ("a", 1), {"ttl": HOUR}, sealed) == encode_call("put", ("a", 1), {"ttl": 3600.0}, sealed)
    kv = sandbox.start(rayraft.KeyValue)
    kv.put("a", value=HOUR, ttl=HOUR)
    assert kv.get("a") == HOUR


def test_a_timedelta_ttl_logged_by_an_earlier_version_still_fails_on_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a node that replays the command would diverge from one whose snapshot includes it."""
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)
    monkeypatch.setattr(APPLY_CONTEXT, "services", Services())
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    with pytest.raises(BadCall, match="non-negative number of seconds"):
        rayraft.KeyValue().put("a", 1, ttl=HOUR)  # type: ignore[arg-type]


def test_timer_accepts_a_timedelta_delay_and_passes_timedelta_arguments_to_its_callback(sandbox: Sandbox) -> None:
    reminders = sandbox.start(Reminders)
    reminders.remind(HOUR, timeout=BRIEF)
    sandbox.advance(HOUR / 2)
    assert reminders.fired() == []
    sandbox.advance(HOUR)
    assert reminders.fired() == [{"timeout": BRIEF}]


# --- coordination -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cls", [rayraft.Lock, rayraft.Semaphore, rayraft.Election, rayraft.Queue, rayraft.Progress])
def test_coordination_primitives_convert_a_timedelta_ttl_to_seconds(coord: Any, cls: Any) -> None:
    assert cls(coord, "a", ttl=HOUR)._ttl == 3600.0


@either_name
def test_locks_queues_and_barriers_accept_either_timeout_or_timeout_s(coord: Any, name: str) -> None:
    limit: dict[str, Any] = {name: BRIEF}
    lock, jobs = rayraft.Lock(coord, "lock"), rayraft.Queue(coord, "jobs", maxsize=1)
    for acquire in (lock.acquire, rayraft.Semaphore(coord, "a").acquire, rayraft.Election(coord, "a").lead):
        with acquire() as held:
            assert acquire(**limit) is None
            assert asyncio.run(acquire.remote(**limit)) is None
            assert not held.lost.wait(**limit)
    assert not rayraft.Latch(coord, "a", 1).wait(**limit)
    with pytest.raises(threading.BrokenBarrierError, match=r"within 0\.01 s"):
        rayraft.Barrier(coord, "a", 2).wait(**limit)
    for receive in (jobs.get, jobs.take):
        with pytest.raises(queue.Empty):
            receive(**limit)
    jobs.put(1)
    for send in (jobs.put, jobs.put_many):
        with pytest.raises(queue.Full):
            send([2], **limit)


def test_a_job_is_delayed_by_a_timedelta(sandbox: Sandbox, coord: Any) -> None:
    jobs = rayraft.Queue(coord, "jobs")
    jobs.put("later", delay=HOUR)
    with pytest.raises(queue.Empty):
        jobs.get(True, BRIEF)
    sandbox.advance(2 * HOUR)
    assert jobs.get(timeout=WAIT_TIMEOUT) == "later"


# --- workflows --------------------------------------------------------------------------------------------------------


@either_name
def test_step_options_are_stored_in_seconds(name: str) -> None:
    options: dict[str, Any] = {name: HOUR, "interval_seconds": HOUR}
    for step in (rayraft.step(**options)(abs), echo.options(**options)):
        assert (step.timeout, step.interval_seconds, step.resources) == (3600.0, 3600.0, {})
        assert step.options(**{name: None}).timeout is None
        assert step.options(retries=1).timeout == 3600.0


@either_name
def test_workflow_run_and_step_waits_accept_either_timeout_or_timeout_s(coord: Any, name: str) -> None:
    run = Flow(coord, "run", wait_for_steps, name).options(**{name: HOUR})
    assert run._timeout == 3600.0
    assert run.result(**{name: HOUR}) == [{"n": 1}, {"n": 2}]


@either_name
def test_workflow_delays_sleeps_and_timeouts_accept_a_timedelta(sandbox: Sandbox, coord: Any, name: str) -> None:
    run = Flow(coord, "run", sleep_and_receive, name).start(HOUR)
    sandbox.advance(2.5 * HOUR)
    with pytest.raises(TimeoutError, match=r"within 0\.01 s"):
        run.result(**{name: BRIEF})
    sandbox.advance(HOUR)
    assert asyncio.run(run.result.remote(**{name: HOUR})) == "no message arrived within 3600 s"
    runs = Flows(coord)
    assert runs.forget(older_than=24 * HOUR) == 0
    runs.set_retention(HOUR)
    assert runs.retention() == 3600.0


@either_name
def test_a_schedule_stores_its_timeout_in_seconds(coord: Any, name: str) -> None:
    schedule = rayraft.Schedule(coord, "yearly", "0 0 1 1 *", str).start(**{name: HOUR})
    assert schedule._load_scheduler(coord.run(schedule._run.name, 0)[0]).timeout == 3600.0


# --- administration ---------------------------------------------------------------------------------------------------


@either_name
def test_cluster_skip_command_passes_on_its_options(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(poison_commands, "skip_command", skip := Mock())
    rayraft.Cluster.skip_command(cluster := Mock(), ignore_unreachable=True, allow_acknowledged=True, **{name: HOUR})
    skip.assert_called_once_with(cluster, ignore_unreachable=True, allow_acknowledged=True, timeout=3600)


def test_cluster_upgrade_passes_on_ignore_unreachable_and_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poison_commands, "is_stuck", lambda reports: False)
    monkeypatch.setattr(upgrades, "GroupTarget", lambda *_, ignore_unreachable, dry_run: ignore_unreachable)
    monkeypatch.setattr("rayraft.client.upgrading.upgrade", lambda target, cls, dry_run: (target, seconds_left()))
    monkeypatch.setattr("rayraft.ray.admin.cluster.newest_class_report", Mock())
    group = Mock(_shard_count=1, leader_report=lambda timeout_s: (None, None))
    group.name = "cache"
    group._upgrade = partial(rayraft.Cluster._upgrade, group)
    ignores, deadline = rayraft.Cluster.upgrade(group, Cache, timeout=HOUR, ignore_unreachable=True)  # type: ignore[misc]
    assert ignores
    assert deadline == pytest.approx(3600, abs=1000)  # the default is 120


class Sessions(rayraft.KeyValue):
    pass


class DiskSessions(rayraft.DiskKeyValue):
    pass


class MinutesAsText(rayraft.KeyValue):
    @rayraft.command
    def put(self, key: str, value: Any, *, ttl: Any = None, owned: str | bool = False) -> None:
        super().put(key, value, ttl=ttl and 60 * int(ttl), owned=owned)


def test_subclass_that_overrides_put_defines_its_own_ttl(sandbox: Sandbox) -> None:
    kv: Any = sandbox.start(MinutesAsText)
    kv.put("key", "old", ttl="5")
    assert kv.compare_and_swap("key", "old", "new", ttl="5")
    sandbox.advance(301)
    assert kv.get("key") is None


def test_subclass_that_inherits_put_accepts_a_timedelta_as_ttl(sandbox: Sandbox) -> None:
    kv: Any = sandbox.start(Sessions)
    kv.put("key", "value", ttl=HOUR)
    sandbox.advance(3599)
    assert kv.get("key") == "value"
    sandbox.advance(2)
    assert kv.get("key") is None


@pytest.mark.parametrize("cls", [rayraft.Cluster, ShardedCluster])
@pytest.mark.parametrize("timeout", [-1, float("nan"), -HOUR])
def test_shutdown_rejects_a_negative_timeout_before_it_stops_anything(cls: Any, timeout: Any) -> None:
    allowed = "0 or more seconds" if timeout == timeout else "a number of seconds or a timedelta, not nan"
    with pytest.raises(BadConfiguration, match=f"timeout must be {allowed}"):
        cls.shutdown(cluster := Mock(), timeout)
    assert not cluster.mock_calls


@pytest.mark.parametrize("timeout", ["5", None])
def test_timeout_of_the_wrong_type_is_named_in_the_error(timeout: Any) -> None:
    with pytest.raises(BadCall, match=f"timeout must be a number of seconds or a timedelta, not {timeout!r}"):
        rayraft.Cluster.retry_command(Mock(), timeout_s=timeout)


@pytest.mark.parametrize("cls", [rayraft.KeyValue, rayraft.DiskKeyValue, Sessions, DiskSessions])
@pytest.mark.parametrize("ttl", ["5", -1, float("nan"), float("inf"), pytest.param(10**400, id="huge"), -HOUR])
def test_a_write_with_an_invalid_ttl_leaves_the_old_value(sandbox: Sandbox, cls: type, ttl: Any) -> None:
    kv: Any = sandbox.start(cls)
    kv.put("key", "old")
    for write in (
        lambda: kv.put("key", "new", ttl=ttl),
        lambda: kv.compare_and_swap("key", "old", "new", ttl=ttl),
        lambda: rayraft.transaction(lambda view: view.put("key", "new", ttl=ttl))(kv),
    ):
        with pytest.raises(rayraft.BadCall, match="ttl must be"):
            write()
        assert kv.get("key") == "old"


def test_lock_release_error_explains_how_to_release_a_lock(coord: Any) -> None:
    with pytest.raises(AttributeError, match="keep the Held"):
        rayraft.Lock(coord, "lock").release()
