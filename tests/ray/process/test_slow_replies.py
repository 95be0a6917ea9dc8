"""A slow process yields the right answer, a warning or an error, never a different answer. Ray is scripted."""

import math
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from ray.exceptions import ActorUnavailableError, GetTimeoutError

import rayraft
from rayraft.errors import NoQuorum, WrongVersion
from rayraft.machine.code.fingerprint import fingerprint_class
from rayraft.ray.admin import actors, deadlines, environments, upgrades
from rayraft.ray.admin.cluster import Origin
from rayraft.ray.admin.deadlines import deadline, seconds_left
from rayraft.ray.discovery import names
from rayraft.ray.machines import installation_check
from rayraft.ray.machines.disk_survey import DiskSurvey
from rayraft.ray.machines.placement import Place
from rayraft.ray.process.hosting import departures
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.sharding import cluster as sharded
from rayraft.ray.sharding.upgrading import upgrade_shards
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup import plan
from rayraft.ray.startup.stored_code import reconcile_code

SLOW_SECONDS, DEADLINE_SECONDS = 100.0, 120.0


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(deadlines, "time", clock := Clock())
    return clock


@pytest.mark.parametrize("is_restarting", [False, True])
def test_departed_node_of_an_unresponsive_host_is_not_listed(
    monkeypatch: pytest.MonkeyPatch, is_restarting: bool
) -> None:
    store: dict[bytes, bytes] = {}
    operations: dict[str, Any] = {
        "put": store.__setitem__,
        "del": store.pop,
        "list": lambda prefix: [key for key in store if key.startswith(prefix)],
    }
    host, reply = Mock(_actor_id=b"first"), Future[Any]()
    host.nodes.remote().future.return_value = reply
    if is_restarting:
        reply.set_exception(ActorUnavailableError("the actor is restarting", None))
    monkeypatch.setattr(departures, "try_kv_store", lambda name, *args, namespace: operations[name](*args))
    monkeypatch.setattr(names, "HOST_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(names, "actor_names", lambda: ["kv:nodes-0.1+1.1"])
    monkeypatch.setattr(names, "ray", Mock(get_actor=Mock(return_value=host)))
    monkeypatch.setattr(actors, "ray", Mock())
    monkeypatch.setattr(actors, "result_of", Mock(side_effect=[1, 0]))  # the number of remaining nodes

    assert names.list_groups() == {"kv#0": [1], "kv#1": [1]}
    actors.terminate_actor(HostedNode(host, "kv#1", 1))
    assert names.list_groups() == {"kv#0": [1]}
    assert not departures.departed_nodes(Mock(_actor_id=b"second"))
    actors.terminate_actor(HostedNode(host, "kv#0", 1))
    assert not store


@pytest.mark.parametrize(("is_up", "timeout_s"), [(True, DEADLINE_SECONDS), (True, 1.0), (False, DEADLINE_SECONDS)])
def test_build_check_waits_for_a_live_machine_until_the_deadline(
    monkeypatch: pytest.MonkeyPatch, clock: Clock, is_up: bool, timeout_s: float
) -> None:
    def get(task: object, timeout: float) -> tuple[str, int, str]:
        if clock.now < SLOW_SECONDS:
            raise GetTimeoutError
        return "/there", 1, "theirs"

    monkeypatch.setattr(installation_check, "ray", ray := Mock(get=get))
    monkeypatch.setattr(installation_check, "_installed", lambda: ("/here", 1, "ours"))
    monkeypatch.setattr(installation_check, "submit_on_machine", Mock())
    monkeypatch.setattr(installation_check, "alive_machines", lambda label: [Mock(is_draining=False)] * is_up)
    with deadline(timeout_s):
        if is_up and timeout_s > SLOW_SECONDS:
            with pytest.raises(WrongVersion, match="machine m1 has a different rayraft build"):
                installation_check.check_installed([Place("", "m1")])
        else:
            installation_check.check_installed([Place("", "m1")])
            ray.cancel.assert_called_once()


class Original:
    @rayraft.query
    def get(self) -> int:
        return 1


class Edited:
    @rayraft.command
    def get(self) -> int:
        return 2

    def __rayraft_migrate__(self) -> None:
        pass


def slow_group(monkeypatch: pytest.MonkeyPatch, delay: float) -> Mock:
    """Return a group that runs `Original` under the name of `Edited`, and reports its code after ``delay`` seconds."""
    code = fingerprint_class(Original, [], {})
    monkeypatch.setattr(upgrades, "result_of", lambda call: code if delay <= seconds_left() else TimeoutError())
    monkeypatch.setattr(upgrades, "read_attached_sources", lambda founding: None)
    monkeypatch.setattr(upgrades, "call_node", Mock())
    report = Mock(NodeReport, node_id=1, version=1, machine="Edited", replica=None)
    return Mock(quick_reports=lambda: {1: report}, leader_report=lambda timeout_s: (report, None))


def start_edited(group: Mock, origin: Origin, stuck: str = "") -> None:
    group.name = "g"
    options = Mock(upgrade=None, args=(), kwargs={})
    options.cls = Edited  # the constructor of `Mock` has a parameter of this name
    with deadline(DEADLINE_SECONDS):
        reconcile_code({group: Mock(origin=origin, stuck=stuck)}, options)


def test_resumed_group_is_upgraded_even_if_its_leader_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    start_edited(group := slow_group(monkeypatch, SLOW_SECONDS), Origin.RESUMED)
    group.upgrade.assert_called_once()


@pytest.mark.parametrize("origin", [Origin.RESUMED, Origin.RUNNING])
def test_start_raises_if_it_cannot_tell_which_code_the_group_runs(
    monkeypatch: pytest.MonkeyPatch, origin: Origin
) -> None:
    with pytest.raises(NoQuorum, match="unknown whether it runs your code"):
        start_edited(slow_group(monkeypatch, math.inf), origin)


def test_start_raises_if_the_comparison_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    group = slow_group(monkeypatch, 0)
    monkeypatch.setattr(upgrades, "result_of", lambda call: TypeError("odd value"))
    with pytest.raises(rayraft.UpgradeFailed, match=r"cannot be compared.*odd value.*upgrade=False"):
        start_edited(group, Origin.RESUMED)


def test_stuck_group_can_be_reached_even_if_its_code_cannot_be_compared(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    start_edited(slow_group(monkeypatch, math.inf), Origin.RUNNING, "a command hangs")
    assert "unknown whether it runs your code" in caplog.text
    assert "did not list the classes of its stored objects" in caplog.text


def test_upgrade_does_not_guess_whether_a_silent_shard_has_migrated(monkeypatch: pytest.MonkeyPatch) -> None:
    with deadline(DEADLINE_SECONDS), pytest.raises(NoQuorum, match="unknown whether it runs your code"):
        upgrade_shards([slow_group(monkeypatch, math.inf)] * 2, Edited, ignore_unreachable=False)


@pytest.mark.parametrize(
    ("role", "sessions", "is_shut_down"), [("leader", 0, True), ("leader", 1, False), ("follower", 0, False)]
)
def test_surplus_shard_with_a_silent_node_is_shut_down_only_if_its_leader_has_no_clients(
    monkeypatch: pytest.MonkeyPatch, role: str, sessions: int, is_shut_down: bool
) -> None:
    report = Mock(NodeReport, replica=SimpleNamespace(role=role, term=1, serves=True, sessions=sessions))
    shard, table = Mock(status=lambda: {1: report, 2: TimeoutError()}), Mock(groups=1, settled=True)
    cluster = Mock(table=lambda: table, _newest_table=lambda: table, _shard=lambda number: shard)
    cluster.name = "kv"
    monkeypatch.setattr(sharded, "list_groups", lambda: {"kv#0": [1, 2], "kv#1": [1, 2]})
    sharded.shut_down_empty_shards(cluster)
    assert shard.shutdown.called == is_shut_down


def test_falling_back_to_the_callers_environment_after_a_timeout_warns(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(environments, "ray", Mock(wait=lambda calls, timeout: ([], calls)))
    group = Mock(nodes=[], _find_supervisor=lambda: SimpleNamespace(__ray_ready__=Mock()))
    assert environments.in_group_environment(group, lambda: "an actor") == "an actor"
    assert "inherits this process's runtime environment" in caplog.text


def test_start_names_a_silent_machine_outside_the_placement(monkeypatch: pytest.MonkeyPatch) -> None:
    machines = [SimpleNamespace(name=name, place=Place("", name)) for name in ("m1", "m2")]
    monkeypatch.setattr(plan, "session_name", str)
    monkeypatch.setattr(plan, "alive_machines", lambda label: machines)
    monkeypatch.setattr(plan, "eligible_machines", lambda machines, rules: [])
    monkeypatch.setattr(plan, "survey", lambda *args, **kwargs: DiskSurvey({}, (), {machines[0].place: False}))
    monkeypatch.setattr(plan, "warn_once", warn := Mock())
    options = Mock()
    options.name = "kv"
    options.with_actor_options.return_value = options
    plan.survey_disks(options)
    assert warn.call_args.args[1].endswith("is ignored: m2")
