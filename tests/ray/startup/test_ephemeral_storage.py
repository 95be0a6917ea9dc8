"""A new group is not created on storage that will be deleted."""

import tempfile
from dataclasses import replace
from typing import Any

import pytest

from rayraft.archive.options import archive_settings
from rayraft.errors import BadConfiguration
from rayraft.ray.machines.autoscaler import AutoscalerStatus
from rayraft.ray.machines.disk_survey import Answer, DiskSurvey
from rayraft.ray.machines.storage_checks import CONTAINER_LAYER_REASON, EMPTY_DIR_REASON, Ground
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup import ephemeral_storage
from rayraft.ray.startup.options import StartOptions
from rayraft.storage.guards.identity import FoundingClass
from tests.ray.machines.survey_support import M1

EMPTY_DIR = Ground(f"/data {EMPTY_DIR_REASON}")
LOCAL_DISK = Ground(instance_disk=True)
MEMORY = Ground("it is a tmpfs", instance_disk=True)


@pytest.fixture(autouse=True)
def shared_cluster_without_an_autoscaler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ephemeral_storage, "owns_ray_cluster", lambda: False)
    monkeypatch.setattr(ephemeral_storage, "autoscaler_status", lambda: AutoscalerStatus(0))


def is_refused(ground: Ground, data_dir: str = "/data", *, is_new: bool = True, **changes: Any) -> bool:
    template = NodeSpec("g", 1, "", b"", Settings().replica_config(1), data_dir=data_dir)
    options = replace(StartOptions(template, object, FoundingClass("C", (), (), "", (3, 10)), 1, 0), **changes)
    survey = DiskSurvey({M1.place: Answer([], ground)}, [M1])
    try:
        ephemeral_storage.check_storage_lasts(options, survey, [M1.place], is_new=is_new)
    except BadConfiguration as error:
        return "allow_ephemeral=True" in str(error)
    return False


@pytest.mark.parametrize("ground", [EMPTY_DIR, MEMORY, Ground(CONTAINER_LAYER_REASON)])
def test_new_group_needs_an_archive_or_consent(ground: Ground) -> None:
    assert is_refused(ground)
    assert not is_refused(ground, allow_ephemeral=True)
    assert not is_refused(ground, archive=archive_settings("/archive"))
    assert not is_refused(ground, is_new=False)


def test_local_disk_of_a_worker_is_refused_only_under_an_autoscaler(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not is_refused(LOCAL_DISK)
    monkeypatch.setattr(ephemeral_storage, "autoscaler_status", lambda: AutoscalerStatus(2))
    assert is_refused(LOCAL_DISK)
    assert is_refused(LOCAL_DISK, f"{tempfile.gettempdir()}/g")
    assert not is_refused(Ground()), "a network volume"


def test_temporary_directory_and_plain_container_are_accepted_outside_kubernetes() -> None:
    assert not is_refused(MEMORY, f"{tempfile.gettempdir()}/g")
    assert not is_refused(Ground(CONTAINER_LAYER_REASON, instance_disk=True))
    assert is_refused(EMPTY_DIR, f"{tempfile.gettempdir()}/g")


def test_script_with_its_own_ray_may_use_the_temporary_directory_of_a_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ephemeral_storage, "owns_ray_cluster", lambda: True)
    monkeypatch.setattr(ephemeral_storage, "non_durable_storage_reason", lambda _: EMPTY_DIR.volatile)
    assert not is_refused(EMPTY_DIR, f"{tempfile.gettempdir()}/g")
    assert is_refused(EMPTY_DIR)
