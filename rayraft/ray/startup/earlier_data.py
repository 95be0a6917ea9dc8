"""Finds evidence that a group existed before, even though none of its disks was found. It must not start empty."""

from collections.abc import Iterator
from pathlib import Path

from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, is_shard, object_name_of, shard_name, shard_number_of
from rayraft.ray.discovery.registry import GroupRecord, find_record
from rayraft.ray.machines.disk_survey import DiskKind, DiskSurvey, directory_of


def describe_earlier_data(group: str, data_dir: str, survey: DiskSurvey) -> str:
    """Describe where the group's data was and how to proceed. Return an empty string if there is no evidence of
    data.
    """
    return next(_evidence_of_earlier_data(group, data_dir, survey), "")


def _evidence_of_earlier_data(group: str, data_dir: str, survey: DiskSurvey) -> Iterator[str]:
    if survey.copied_directories:
        yield (
            f"its data is in {', '.join(survey.copied_directories)}, which was copied or renamed and may be stale. To "
            f"use it, move it to {data_dir} under the name of a machine that is up; to start fresh, move it elsewhere"
        )
    if names := sorted(map(str, survey.machines_with_data_but_no_rayraft)):
        yield f"there is data in {data_dir} on {', '.join(names)}, where rayraft cannot be imported: install it there"
    # The first shard is bootstrapped before the others.
    is_first_shard = is_shard(group) and shard_number_of(group) == 0
    if is_first_shard and any(answer.other_shards for answer in survey.results_by_machine.values()):
        yield f"other shards have data next to {data_dir}. Bring back this shard's machines or volumes"
    if survey.shard_count and not is_shard(group):
        yield f"other shards have data in {data_dir}. Bring back the first shard's machines or volumes"
    for record in _group_records(group, data_dir):
        if not _was_deleted(record, survey):
            where = ", ".join(
                f"{directory_of(record.template.data_dir, place, node)} on {place}"
                for node, place in sorted(record.places.items())
            )
            yield (
                f"this Ray cluster last ran it in {where}, and no machine has that data now. Bring those machines or "
                "their volumes back, or restore a backup. To start fresh, run `rayraft forget "
                f"{object_name_of(group)}` first"
            )
    for disk in survey.disks_of_kind(DiskKind.REMOVED):
        down = {str(place) for place in disk.places.values() if not any(each.is_at(place) for each in survey.machines)}
        if down:
            yield (
                f"{disk.directory} on {disk.place} is left over from a former member whose peers were on "
                f"{', '.join(sorted(down))}. Bring those machines back; to start fresh, delete that directory"
            )


def _group_records(group: str, data_dir: str) -> list[GroupRecord]:
    """Return the records of the object that used this directory, whether or not it was sharded."""
    if not is_shard(group):
        keys = [(group, data_dir), (shard_name(group, 0), f"{data_dir}/{SHARD_DIRECTORY_PREFIX}0")]
    elif shard_number_of(group) == 0:
        keys = [(group, data_dir), (object_name_of(group), str(Path(data_dir).parent))]
    else:
        keys = []  # the first shard records which other shards exist
    return [record for key in keys if (record := find_record(*key)) is not None]


def _was_deleted(record: GroupRecord, survey: DiskSurvey) -> bool:
    """Return whether the data was deleted deliberately: all its machines stayed up, yet none has the data."""
    up = {ray_node for machine in survey.machines for ray_node in machine.ray_nodes}
    return all(not up.isdisjoint(ray_nodes) for ray_nodes in record.ray_nodes.values())
