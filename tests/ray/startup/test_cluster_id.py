"""Every node's spec pins its group's cluster ID, and a cold start rejects another group's disks. Without Ray."""

from __future__ import annotations

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from rayraft.errors import WrongDirectory
from rayraft.ray import registry
from rayraft.ray.operate.actors import spec_from_template
from rayraft.ray.registry import GroupRecord, with_group_record
from rayraft.ray.reports import node_locations
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.ray.startup import plan
from rayraft.ray.survey import NodeDirectory
from rayraft.storage.identity import create_identity
from tests.ray.test_survey import at, found, homes_of, removed

OLD_SPEC = NodeSpec("g", 1, "", b"", Settings().replica_config(1))


def with_identity(directory: NodeDirectory, **changes: Any) -> NodeDirectory:
    assert directory.identity is not None
    return structs.replace(directory, identity=structs.replace(directory.identity, **changes))


def pinned_ids(monkeypatch: pytest.MonkeyPatch, **machines: list[NodeDirectory]) -> list[str]:
    return [spec.cluster_id for spec in homes_of(monkeypatch, **{"a": [], "b": [], "c": []} | machines).specs]


def test_a_bootstrap_chooses_the_id_before_the_actors_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    (first,), (second,) = ({*pinned_ids(monkeypatch)} for _ in range(2))
    assert "" != first != second


@pytest.mark.parametrize("sealed", [False, True])
def test_an_interrupted_bootstrap_and_a_resume_pin_the_id_on_disk(
    monkeypatch: pytest.MonkeyPatch, sealed: bool
) -> None:
    assert pinned_ids(monkeypatch, a=[found(1, "a", sealed=sealed)], b=[found(2, "b", sealed=sealed)]) == ["c"] * 3


def test_a_spec_cannot_be_built_without_an_id() -> None:
    with pytest.raises(AssertionError, match="pins the cluster ID"):
        spec_from_template(OLD_SPEC, 2, at("a"))


def test_an_older_record_supplies_the_id_to_its_template() -> None:
    record = GroupRecord(OLD_SPEC, "c", {}, {})
    object.__setattr__(record, "template", OLD_SPEC)
    assert pickle.loads(pickle.dumps(record)).template.cluster_id == "c"


def test_an_older_spec_is_pinned_once_its_disk_has_an_identity(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(registry, "find_record", lambda *_: GroupRecord(OLD_SPEC, "c", {}, {}))
    spec = replace(OLD_SPEC, directory=str(tmp_path))
    assert with_group_record(spec).cluster_id == ""
    create_identity(tmp_path, group="g", cluster_id="c", node_id=1, voters=(1, 2, 3))
    assert with_group_record(spec).cluster_id == "c"
    assert with_group_record(replace(spec, cluster_id="d")).cluster_id == "d"


def test_a_cold_start_prefers_the_recovered_directory_to_the_old_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    old = found(2, "b")
    recovered = with_identity(found(1, "a"), cluster_id="x", recovered_from=old.identity.cluster_id)
    with pytest.raises(WrongDirectory, match=r"was recovered \(.*/a/node-1 on a\).*before the recovery \(.*node-2"):
        homes_of(monkeypatch, a=[recovered], b=[old], c=[found(3, "c")])


def test_a_cold_start_names_the_foreign_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(WrongDirectory, match=r"The majority excludes /a/node-1$"):
        homes_of(monkeypatch, a=[with_identity(found(1, "a"), cluster_id="x")], b=[found(2, "b")], c=[found(3, "c")])


def test_another_groups_removed_disk_does_not_exclude_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node starts, and reports WrongDirectory."""
    foreign = with_identity(removed(1, "a"), cluster_id="x")
    assert pinned_ids(monkeypatch, a=[foreign], b=[found(2, "b")], c=[found(3, "c")]) == ["c"] * 3


def test_a_cold_start_compares_the_disks_with_the_record(monkeypatch: pytest.MonkeyPatch) -> None:
    record = GroupRecord(replace(OLD_SPEC, ancestors=("older",)), "recorded", {}, {})
    monkeypatch.setattr(plan, "find_record", lambda *_: record)
    disks = {name: [found(node, name)] for node, name in enumerate("abc", 1)}
    with pytest.raises(WrongDirectory, match=r"as cluster recorded, .*/a/node-1.*rayraft forget g"):
        homes_of(monkeypatch, **disks)
    recovered = {name: [with_identity(disk, recovered_from="recorded")] for name, (disk,) in disks.items()}
    assert {spec.ancestors for spec in homes_of(monkeypatch, **recovered).specs} == {("recorded", "older")}


def test_the_locations_on_a_foreign_disk_are_ignored() -> None:
    report = NodeReport(1, NodeState.FAILED, WrongDirectory(), None, 0, "", {}, "", 0, 0, None, home=at("a"))
    assert node_locations([replace(report, places={2: at("staging")})]) == {1: at("a")}
