"""The decisions of the workflow actors, without a cluster: where they run, when they start and exit, and with what."""

import sys
import time
import warnings
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
import ray
from ray.runtime_context import RuntimeContext

import rayraft
from rayraft.client.handle import Handle
from rayraft.machine.coordination.pools import DISPATCHER
from rayraft.ray.machines import scheduling
from rayraft.ray.machines.placement import MACHINE_LABEL, Machine, Place, Placement
from rayraft.workflows.on_ray import actors, dispatching, environment, workers
from rayraft.workflows.on_ray.actors import pool_actors, was_restarted
from rayraft.workflows.on_ray.environment import Environment, pools_with_saved_environment, preserve_environment
from rayraft.workflows.on_ray.workers import IDLE_VARIABLE, idle_timeout
from tests.coordination.support import WAIT_TIMEOUT, solo
from tests.support import until

SECRET = "hunter2-do-not-store"


@pytest.fixture
def coord() -> Iterator[Handle]:
    with solo() as group:
        yield group.connect()


@pytest.mark.parametrize("restarts", [0, 1])
def test_checking_whether_an_actor_was_restarted_emits_no_python_warning(
    monkeypatch: pytest.MonkeyPatch, restarts: int
) -> None:
    worker = SimpleNamespace(mode=ray.WORKER_MODE, actor_id=ray.ActorID(b"a" * ray.ActorID.size()))
    monkeypatch.setattr(ray, "get_runtime_context", lambda: RuntimeContext(worker))
    for module in ("ray.runtime_context", "ray._private.state", "ray.state"):  # it depends on Ray's version
        if module in sys.modules:
            monkeypatch.setattr(sys.modules[module], "actors", lambda *_, **__: {"NumRestarts": restarts}, False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert was_restarted() is bool(restarts)
    assert not caught


# --- placement --------------------------------------------------------------------------------------------------------


def ray_node(number: int) -> str:
    return f"{number:056x}"


@pytest.fixture
def machines(monkeypatch: pytest.MonkeyPatch) -> list[Machine]:
    """The live machines are m0 to m3. The placement allows all but m0, and the group has nodes on m1 and m2."""
    places = [Place(MACHINE_LABEL, f"m{number}") for number in range(4)]
    alive = [
        Machine(place, f"address-{number}", f"host-{number}", {MACHINE_LABEL: place.value}, (ray_node(number),))
        for number, place in enumerate(places)
    ]
    monkeypatch.setattr(scheduling, "alive_machines", lambda _: alive)
    monkeypatch.setattr(
        scheduling, "placement_of_group", lambda _: (Placement(machines=("m1", "m2", "m3")), places[1:3])
    )
    return alive


def test_workers_start_beside_the_nodes_and_stay_within_the_placement(
    machines: list[Machine], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The explicit scheduling strategy also takes them out of their creator's placement group."""

    def hosts() -> list[str]:
        monkeypatch.setattr(actors, "_actor_class", Mock(return_value=(cls := Mock())))
        workers.create_workers("coord", "pool", 1)
        options = [call.kwargs for call in cls.options.call_args_list]
        assert all(each["label_selector"] == {MACHINE_LABEL: "in(m1,m2,m3)"} for each in options)
        assert all(each["scheduling_strategy"].soft for each in options), "Ray may restart them elsewhere"
        return [each["scheduling_strategy"].node_id for each in options]

    assert hosts() == [ray_node(1), ray_node(2)]
    del machines[1:3]
    assert hosts() == [ray_node(3), ray_node(3)]


@pytest.mark.usefixtures("machines")
@pytest.mark.parametrize(("machine", "expected"), [(0, True), (1, False), (3, True)])
def test_actor_is_misplaced_on_a_machine_without_a_node(
    monkeypatch: pytest.MonkeyPatch, machine: int, expected: bool
) -> None:
    context = SimpleNamespace(get_assigned_resources=dict, get_node_id=lambda: ray_node(machine))
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    assert scheduling.is_misplaced(["coord"]) is expected


# --- starting and exiting ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("saved", "state", "reason"),
    [
        (Environment({"env_vars": {"TOKEN": SECRET}}, [], None), "failed", "Ray cannot set it up"),
        (None, "waiting", "is paused, because .* does not have"),
    ],
    ids=["broken", "lost"],
)
def test_workflow_fails_or_is_paused_if_no_worker_starts_in_its_runtime_env(
    coord: Handle, monkeypatch: pytest.MonkeyPatch, saved: Environment | None, state: str, reason: str
) -> None:
    monkeypatch.setattr("rayraft.workflows.flow.PAUSE_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(dispatching, "INITIAL_BACKOFF", 0.0)
    monkeypatch.setattr(dispatching, "actor_names", list)
    monkeypatch.setattr(dispatching, "find_environment", lambda *_: saved)
    monkeypatch.setattr(dispatching, "create_in_environment", launch := Mock())
    coord.open_pool("pool", time.time())
    coord.begin_run("run", b"code", time.time(), 0.0, "pool")
    run, reconciler = rayraft.Flow(coord, "run"), dispatching.PoolReconciler(coord, Mock())

    def has_given_up() -> bool:
        reconciler.reconcile(coord.worker_pools())
        return run.status()["state"] == "failed" or "paused" in run.status()

    with reconciler._launch_executor:
        until(has_given_up, "the last attempt")
        assert has_given_up()
    assert run.status()["state"] == state
    assert launch.call_count == (dispatching.MAX_ATTEMPTS if saved else 0)
    with pytest.raises(rayraft.FlowStopped, match=reason) as caught:
        run.result(WAIT_TIMEOUT)
    assert SECRET not in str(caught.value)


def test_dispatcher_discards_the_saved_environments_and_exits_when_no_pool_is_left(
    coord: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "was_restarted", lambda: False)
    monkeypatch.setattr(workers, "serve_group", lambda _, serve: exited.append(serve(coord)))
    monkeypatch.setattr(dispatching, "pools_with_saved_environment", lambda _: {"finished"})
    monkeypatch.setattr(dispatching, "discard_environment", discard := Mock())
    monkeypatch.setattr(workers, "restore_workers", Mock())
    exited: list[None] = []
    workers.FlowDispatcher("coord", coord.open_pool(DISPATCHER, time.time()))
    until(lambda: exited, "the exit of the dispatcher")
    discard.assert_called_once_with("coord", "finished")
    assert not coord.worker_pools()


def test_supervisor_restores_killed_workflow_actors_once_the_group_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    def reconcile(names: list[str]) -> None:
        groups: Any = SimpleNamespace(actors=names)
        reconciler.reconcile(groups)

    monkeypatch.setattr(workers, "connect", MagicMock())
    monkeypatch.setattr(workers, "restore_workers", restore := Mock(side_effect=[rayraft.NoQuorum("down"), None]))
    reconciler = workers.WorkflowActorReconciler("coord")
    reconcile(pool_actors("coord", DISPATCHER, 1))
    restore.assert_not_called()
    for _ in range(3):
        reconcile([])
    assert restore.call_count == 2


# --- runtime environments ---------------------------------------------------------------------------------------------


def test_runtime_env_key_does_not_depend_on_the_ray_session() -> None:
    def key(session: str, stage: str) -> str:
        path = f"/tmp/ray/{session}/runtime_resources/working_dir_files/package"
        return Environment({"env_vars": {"STAGE": stage}}, [path], None).key("coord")

    assert key("session_1", "live") == key("session_2", "live") != key("session_1", "test")


@pytest.mark.parametrize("group", ["coord", "its copy"])
def test_only_an_environment_with_the_same_settings_takes_over_runs(group: str) -> None:
    def job(region: str, path: str) -> Environment:
        return Environment({"env_vars": {"REGION": region}}, [path], None)

    lost = job("eu", "/app").key(group)
    assert job("eu", "/admin").can_replace(lost)
    assert not job("us", "/app").can_replace(lost)
    assert job("us", "/app").can_replace("0123456789abcdef"), "a key from 1.3.0"


@pytest.mark.parametrize("region", ["eu", "us"])
def test_restart_moves_runs_only_to_an_equal_runtime_env(
    coord: Handle, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, region: str
) -> None:
    pool = Environment({"env_vars": {"REGION": "eu"}}, ["/app"], None).key("the original's name")
    coord.open_pool(pool, time.time())
    coord.begin_run("run", b"code", time.time(), 0.0, pool)
    monkeypatch.setattr(Environment, "current", lambda: Environment({"env_vars": {"REGION": region}}, [], None))
    monkeypatch.setattr(workers, "actor_names", list)
    monkeypatch.setattr(workers, "find_environment", lambda *_: None)
    monkeypatch.setattr(workers, "restore_workers", Mock())
    monkeypatch.setattr(workers, "ensure_workers", ensure := Mock())
    workers.resume_workers(coord)
    assert ("paused" in rayraft.Flow(coord, "run").status()) == (region == "us")
    assert [call.args[2] for call in ensure.call_args_list] == ([[pool]] if region == "eu" else [])
    assert ("1 unfinished workflow run(s)" in caplog.text, "were started in a runtime" in caplog.text) == (
        True,
        region == "us",
    )


def test_runtime_env_is_not_saved_without_a_connection_to_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.experimental.internal_kv.global_gcs_client", None)
    assert not preserve_environment("coord", "a", Environment({}, [], None))
    assert environment.find_environment("coord", "a") is None
    assert not pools_with_saved_environment("coord")


@pytest.mark.parametrize("setting", ["0", "-1", "soon", "nan", "inf"])
def test_invalid_worker_idle_timeout_setting_is_rejected(setting: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=f"{IDLE_VARIABLE} is '{setting}'"):
        idle_timeout(setting)
