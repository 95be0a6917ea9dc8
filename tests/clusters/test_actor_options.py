"""The options of a node's actor decide where it runs, and the group keeps them."""

import os
import pickle
import re
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from msgspec import structs

import rayraft
from rayraft.archive.start_decision import StartAction
from rayraft.errors import BadConfiguration, NotEnoughMachines, UpgradeFailed
from rayraft.machine.upgrade_report import UpgradeReport
from rayraft.ray.actor_options import choose_actor_options, placement_for, without_secrets
from rayraft.ray.admin import upgrades
from rayraft.ray.admin.actors import _options_for
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.discovery.registry import make_record
from rayraft.ray.machines.disk_survey import Answer, DiskSurvey, read_directories, store_actor_options
from rayraft.ray.machines.placement import NODE_ID_LABEL, Machine, Place, Placement, capacity, machines_of, plan
from rayraft.ray.machines.provisioning import MachineShortfall
from rayraft.ray.machines.storage_checks import Ground
from rayraft.ray.startup import plan as planning
from rayraft.ray.startup.launch import partition_into_hosts
from rayraft.ray.startup.options import StartOptions, check_arguments
from rayraft.ray.startup.plan import adopt_actor_options, plan_shards
from tests.clusters.support import WAIT_TIMEOUT, autoscaled, homes, machine
from tests.ray.local_machines import alone, machines
from tests.ray.machines.survey_support import found
from tests.support import until

GPU = {"num_gpus": 1}
ON_GPUS = placement_for(Placement(), GPU)


def with_gpus(name: str, total: float, available: float | None = None) -> Machine:
    return replace(
        machine(name), resources={"GPU": total}, available={"GPU": total if available is None else available}
    )


def options_of(given: dict[str, Any] | None, nodes: int = 3) -> StartOptions:
    return check_arguments(rayraft.KeyValue, "g", nodes, 0, "/data", (), None, Placement(), None, 1.0, given)


def survey_of(up: list[Machine], **disks: list[Any]) -> DiskSurvey:
    return DiskSurvey({each.place: Answer(disks.get(each.name, []), Ground()) for each in up}, up)


@pytest.fixture
def without_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planning, "check_storage_lasts", lambda *_, **__: None)
    monkeypatch.setattr(planning, "find_record", lambda *_: None)


def test_upgrade_names_the_edited_options_and_the_step_that_applies_them(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    record = make_record(options_of({"num_cpus": 1, "num_gpus": 1, "memory": 5}).spec_template, "id", {}, [])
    monkeypatch.setattr(upgrades, "find_record", lambda _: record)
    plain = type("Scorer", (), {})
    edited = ray.remote(memory=5, runtime_env={"env_vars": {"REGION": "secret"}})(plain)
    step = r"differ from @ray.remote in num_gpus, runtime_env\. .*ray_actor_options=\{\}"

    def refuse(_: type) -> int:
        raise UpgradeFailed("KeyError: 'REGION'")

    for unedited in (plain, ray.remote(num_gpus=1, memory=5)(plain)):
        assert upgrades.upgrade_naming_options("g", unedited, lambda _: UpgradeReport()) == UpgradeReport()
    assert re.search(step, str(upgrades.upgrade_naming_options("g", edited, lambda _: UpgradeReport())))
    with pytest.raises(UpgradeFailed, match=f"{step}.*KeyError"):
        upgrades.upgrade_naming_options("g", edited, refuse)
    assert upgrades.upgrade_naming_options("g", edited, lambda _: 1) == 1
    assert re.search(step, caplog.text)
    assert "secret" not in caplog.text


def test_argument_replaces_the_options_of_the_class_and_alone_reserves_cpus() -> None:
    declared = {"num_cpus": 4, "num_gpus": 1, "memory": 100, "max_restarts": 3}
    assert choose_actor_options(declared, None) == {"num_gpus": 1, "memory": 100}
    assert choose_actor_options(declared, {"num_gpus": 0, "num_cpus": 2}) == {"num_cpus": 2, "memory": 100}


@pytest.mark.parametrize(
    "given", ["gpu", {"name": "x"}, {"num_gpus": -1}, {"num_gpus": "1"}, {"resources": {"GPU": 1}}, {"runtime_env": 1}]
)
def test_invalid_options_are_refused(given: Any) -> None:
    with pytest.raises(BadConfiguration):
        choose_actor_options({}, given)


def test_values_of_a_runtime_env_are_never_shown() -> None:
    spec = options_of({"runtime_env": {"env_vars": {"TOKEN": "secret"}}}).spec_template
    assert without_secrets(spec.actor_options) == {"runtime_env": ["env_vars"]}
    assert "TOKEN" not in repr(spec)


def test_actor_gets_the_options_its_location_and_the_config_of_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    config = {"setup_timeout_seconds": 3600}
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(runtime_env={"config": config}))
    given = {**GPU, "resources": {"ssd": 1}, "runtime_env": {"env_vars": {"MODEL": "large", "SEED": "1"}}}
    options = _options_for(replace(options_of(given).spec_template, home=Place("", "ip")), {"SEED": "2"})
    assert (options["num_gpus"], options["resources"]) == (1, {"ssd": 1, "node:ip": 0.001})
    assert options["runtime_env"] == {"config": config, "env_vars": {"MODEL": "large", "SEED": "2"}}


@pytest.mark.parametrize(("gpus", "need", "count"), [(0, 1, 0), (4, 2, 2), (1, 1 / 3, 3), (2, 0.6, 2), (1.5, 0.5, 3)])
def test_capacity(gpus: float, need: float, count: int) -> None:
    assert capacity({"GPU": gpus}, {"GPU": need}) == count


def test_ray_omits_a_resource_that_is_used_up() -> None:
    node = {"Alive": True, "NodeID": "a", "NodeManagerAddress": "ip", "NodeManagerHostname": "h"}
    (only,) = machines_of([node | {"Resources": {"GPU": 1}}], "label", {}, {"a": {"CPU": 1}})
    assert only.room(ON_GPUS) == 0


def test_nodes_go_only_where_their_resources_and_labels_are_available() -> None:
    up = [machine("cpu"), with_gpus("busy", 1, 0), with_gpus("a", 1), with_gpus("b", 2)]
    shared = structs.replace(ON_GPUS, allow_colocated=True)
    assert sorted(map(str, plan("g", [1, 2, 3], up, shared, {}).values())) == ["a", "b", "b"]
    labelled = placement_for(Placement(), {"label_selector": {"rayraft.io/machine": "cpu"}})
    assert str(plan("g", [1], up, labelled, {})[1]) == "cpu"
    with pytest.raises(NotEnoughMachines, match=r"needs GPU=1.*busy has 0 of 1 GPU.*options=\{'num_gpus': 0\}"):
        plan("g", [1, 2, 3], up, ON_GPUS, {})


def test_shortfall_counts_the_resources_of_all_shards() -> None:
    up = [machine("cpu"), with_gpus("a", 2), with_gpus("b", 2), with_gpus("c", 2, 1)]
    assert MachineShortfall.for_new_nodes(3, up, ON_GPUS) == MachineShortfall()
    assert MachineShortfall.for_new_nodes(3, up, ON_GPUS, shards=2) == MachineShortfall(1, 1, awaits_resources=True)
    assert MachineShortfall.for_new_nodes(3, up[:1], ON_GPUS) == MachineShortfall(3, 3)


@pytest.mark.usefixtures("without_ray")
def test_each_shard_reserves_its_own_resources() -> None:
    def start(shards: int) -> list[Any]:
        groups = [options_of(GPU, nodes=1).for_shard(number) for number in range(shards)]
        up = survey_of([with_gpus("a", 1), with_gpus("b", 3)])
        plans = plan_shards(groups, [up] * shards, [StartAction.BOOTSTRAP] * shards)
        return [spec for each in plans.values() for spec in each.specs]

    assert sorted(str(spec.home) for (spec,) in partition_into_hosts(start(4))) == ["a", "b", "b", "b"]
    with pytest.raises(NotEnoughMachines):
        start(5)


@pytest.mark.usefixtures("without_ray")
def test_group_resumes_only_if_a_majority_gets_its_resources() -> None:
    places = dict(enumerate("abc", 1))
    disks = {name: [found(node, name, places)] for node, name in places.items()}

    def resume(*up: Machine) -> Any:
        return plan_shards([options_of(GPU)], [survey_of([*up], **disks)], [StartAction.RESUME])["g"]

    assert [*resume(with_gpus("a", 1), with_gpus("b", 1), machine("c")).unavailable_nodes] == [3]
    with pytest.raises(NotEnoughMachines, match=r"nodes \[2, 3\].*replace_node"):
        resume(with_gpus("a", 1), with_gpus("b", 1, 0), machine("c"))


def test_stored_group_keeps_its_newest_options_until_the_argument_is_passed(tmp_path: Path) -> None:
    (directory := tmp_path / "node-1").mkdir()
    store_actor_options(directory, 2, GPU)
    store_actor_options(directory, 1, {"memory": 1})
    (read,) = read_directories(str(tmp_path))
    assert (read.actor_options_version, read.actor_options) == (2, GPU)

    def adopted(options: StartOptions, *disks: Any) -> tuple[Any, ...]:
        spec = adopt_actor_options(options, [survey_of([machine("a")], a=[*disks])]).spec_template
        return spec.actor_options_version, spec.placement.actor_resources

    old, new = found(1, "a"), structs.replace(found(2, "a"), actor_options=GPU, actor_options_version=2)
    declared = replace(options_of({"memory": 5}), replaces_actor_options=False)
    assert adopted(declared) == (1, {"memory": 5})
    assert adopted(declared, old) == (0, {})
    assert adopted(declared, old, new) == (2, {"GPU": 1})
    assert adopted(options_of({}), old, new) == (3, {})


def test_placement_that_version_3_has_pickled_still_loads() -> None:
    stored = b"cmsgspec._utils\nrebuild\n(crayraft.ray.machines.placement\nPlacement\n(dVallow_colocated\nI01\nstR."
    assert pickle.loads(stored) == Placement(allow_colocated=True)


@ray.remote(num_gpus=1, runtime_env={"env_vars": {"MODEL": "large"}})
class Model:
    def __init__(self) -> None:
        self.calls = 0

    def call(self) -> int:
        self.calls += 1
        return self.calls


def assert_nodes_have_gpus(model: Any, *names: str) -> None:
    until(lambda: sorted(homes(model.cluster).values()) == [*names], f"nodes on {names}", timeout_s=WAIT_TIMEOUT)
    until(
        lambda: len(model.cluster.configuration().voters) == len(model.cluster.configuration().members()) == len(names)
    )
    for node in homes(model.cluster):
        call = model.cluster.actor(node).__ray_call__.remote(lambda _: (len(ray.get_gpu_ids()), os.environ["MODEL"]))
        assert ray.get(call) == (1, "large")


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.usefixtures("light_ray")
def test_nodes_stay_on_machines_with_a_gpu(tmp_path: Path) -> None:
    alone(stay_on_gpus, tmp_path)


def stay_on_gpus(path: Path) -> None:
    settings = rayraft.Settings(replace_after=5, rebuild_after=1)
    where: dict[str, Any] = {"name": "model", "data_dir": f"{path}/{{machine}}", "settings": settings}
    with machines(2) as cluster:
        with pytest.raises(NotEnoughMachines, match="GPU=1"):
            rayraft.start(Model, **where)
        for name in ("g1", "g2", "g3"):
            cluster.add(name, num_gpus=1)
        model = rayraft.start(Model, **where)
        assert model.call() == 1
        assert_nodes_have_gpus(model, "g1", "g2", "g3")
        assert GroupStatus(model.cluster.status()).notes()[0] == "actor options: num_gpus=1, runtime_env=['env_vars']"

        # A lost disk: the only GPU for the new node is that of the old one.
        shutil.rmtree(path / "g3")
        until(lambda: 4 in model.cluster.configuration().voters, "the rebuilt node", timeout_s=WAIT_TIMEOUT)
        assert_nodes_have_gpus(model, "g1", "g2", "g3")

        cluster.add("g4", num_gpus=1)
        cluster.lose("g1")
        assert_nodes_have_gpus(model, "g2", "g3", "g4")
        cluster.add("g5", num_gpus=1)
        cluster.drain("g2")
        assert_nodes_have_gpus(model, "g3", "g4", "g5")

        with pytest.raises(NotEnoughMachines, match="GPU=1"):
            model.cluster.scale(5)
        model.cluster.scale(1)
        model.cluster.scale(3)
        model.cluster.restart_nodes()
        assert_nodes_have_gpus(model, "g3", "g4", "g5")

        model.cluster.backup(path / "backup")
        model.cluster.shutdown()
        model = rayraft.start(Model.__ray_actor_class__, **where)
        assert_nodes_have_gpus(model, "g3", "g4", "g5")
        assert model.call() == 2
        model.cluster.shutdown()
        copy = rayraft.restore(path / "backup", name="copy", data_dir=f"{path}/copy/{{machine}}")
        assert_nodes_have_gpus(copy, "g3", "g4", "g5")


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.usefixtures("light_ray")
def test_autoscaler_adds_a_machine_for_each_gpu_node(tmp_path: Path) -> None:
    alone(grow, tmp_path)


def grow(path: Path) -> None:
    with autoscaled({"other": {}, "gpu": {"resources": {"GPU": 1}, "max_workers": 3}}) as cluster:
        placement = rayraft.Placement(label=NODE_ID_LABEL)  # the fake provider gives all its workers one address
        model = rayraft.start(Model, name="model", data_dir=path, placement=placement, allow_ephemeral=True)
        assert_nodes_have_gpus(model, *sorted(cluster.workers()))
