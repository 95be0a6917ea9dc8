"""Every node's spec pins its group's cluster ID, and a cold start rejects another group's disks. Without Ray."""

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from rayraft.errors import WrongDirectory
from rayraft.ray.admin.actors import spec_from_template
from rayraft.ray.discovery import registry
from rayraft.ray.discovery.registry import GroupRecord, with_group_record
from rayraft.ray.machines.disk_survey import NodeDirectory
from rayraft.ray.reports import node_locations
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.ray.startup import plan
from rayraft.storage.guards.identity import create_identity
from tests.ray.machines.survey_support import at, found, homes_of, removed

OLD_SPEC = NodeSpec("g", 1, "", b"", Settings().replica_config(1))


def with_identity(directory: NodeDirectory, **changes: Any) -> NodeDirectory:
    assert directory.identity is not None
    return structs.replace(directory, identity=structs.replace(directory.identity, **changes))


def pinned_ids(monkeypatch: pytest.MonkeyPatch, **machines: list[NodeDirectory]) -> list[str]:
    return [spec.cluster_id for spec in homes_of(monkeypatch, **{"a": [], "b": [], "c": []} | machines).specs]


def test_bootstrap_gives_all_nodes_the_same_newly_generated_cluster_id(monkeypatch: pytest.MonkeyPatch) -> None:
    (first,), (second,) = ({*pinned_ids(monkeypatch)} for _ in range(2))
    assert "" != first != second


@pytest.mark.parametrize("sealed", [False, True])
def test_start_reuses_the_cluster_id_on_disk_even_if_bootstrap_was_interrupted(
    monkeypatch: pytest.MonkeyPatch, sealed: bool
) -> None:
    assert pinned_ids(monkeypatch, a=[found(1, "a", sealed=sealed)], b=[found(2, "b", sealed=sealed)]) == ["c"] * 3


def test_node_spec_cannot_be_built_without_a_cluster_id() -> None:
    with pytest.raises(AssertionError, match="pins the cluster ID"):
        spec_from_template(OLD_SPEC, 2, at("a"))


def test_unpickling_an_older_group_record_copies_its_cluster_id_into_its_node_spec() -> None:
    record = GroupRecord(OLD_SPEC, "c", {}, {})
    object.__setattr__(record, "template", OLD_SPEC)
    assert pickle.loads(pickle.dumps(record)).template.cluster_id == "c"


def test_restarted_founder_of_a_one_node_group_learns_of_later_nodes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(registry, "find_record", lambda *_: GroupRecord(OLD_SPEC, "c", {1: at("a"), 3: at("b")}, {}))
    spec = replace(OLD_SPEC, directory=str(tmp_path), cluster_id="c")
    assert with_group_record(spec) == spec
    create_identity(tmp_path, group="g", cluster_id="c", node_id=1, voters=(1,))
    assert with_group_record(spec).highest_node_id == 3
    assert not with_group_record(replace(spec, cluster_id="d")).highest_node_id


def test_start_rejects_a_mix_of_disks_from_before_and_after_a_disaster_recovery(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = found(2, "b")
    recovered = with_identity(found(1, "a"), cluster_id="x", recovered_from=old.identity.cluster_id)
    with pytest.raises(WrongDirectory, match=r"was recovered \(.*/a/node-1 on a\).*before the recovery \(.*node-2"):
        homes_of(monkeypatch, a=[recovered], b=[old], c=[found(3, "c")])


def test_start_error_names_the_directory_that_belongs_to_another_group(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(WrongDirectory, match=r"The majority excludes /a/node-1$"):
        homes_of(monkeypatch, a=[with_identity(found(1, "a"), cluster_id="x")], b=[found(2, "b")], c=[found(3, "c")])


def test_disk_marked_as_removed_by_another_group_does_not_exclude_the_node_with_that_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node starts, and reports WrongDirectory."""
    foreign = with_identity(removed(1, "a"), cluster_id="x")
    assert pinned_ids(monkeypatch, a=[foreign], b=[found(2, "b")], c=[found(3, "c")]) == ["c"] * 3


def test_cold_start_rejects_disks_that_contradict_the_recorded_cluster_id(monkeypatch: pytest.MonkeyPatch) -> None:
    record = GroupRecord(replace(OLD_SPEC, ancestors=("older",)), "recorded", {}, {})
    monkeypatch.setattr(plan, "find_record", lambda *_: record)
    disks = {name: [found(node, name)] for node, name in enumerate("abc", 1)}
    with pytest.raises(WrongDirectory, match=r"as cluster recorded, .*/a/node-1.*rayraft forget g"):
        homes_of(monkeypatch, **disks)
    recovered = {name: [with_identity(disk, recovered_from="recorded")] for name, (disk,) in disks.items()}
    assert {spec.ancestors for spec in homes_of(monkeypatch, **recovered).specs} == {("recorded", "older")}


def test_node_locations_recorded_on_a_disk_of_another_group_are_ignored() -> None:
    report = NodeReport(1, NodeState.FAILED, WrongDirectory(), None, 0, "", {}, "", 0, 0, None, home=at("a"))
    assert node_locations([replace(report, places={2: at("staging")})]) == {1: at("a")}
