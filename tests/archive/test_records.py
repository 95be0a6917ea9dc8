"""The archive's format reports all damage by name, and a store must support what fencing needs."""

import re
from collections.abc import Iterator

import pytest

from rayraft.archive.bucket import StoredObject
from rayraft.archive.chain import Chain
from rayraft.archive.records import (
    MAX_ANCESTORS,
    MAX_CLOCK_STEPS,
    MAX_GAPS,
    MAX_HEADER_BYTES,
    ArchivedSnapshot,
    ClockReading,
    ClockStep,
    RecordHeader,
    RecordKind,
    decode_header,
    encode_record,
    record_name,
    record_number,
)
from rayraft.archive.restoring import point_of
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import BadConfiguration, DamagedArchive
from rayraft.lab.simulation.archiving.store import MemoryBucket
from rayraft.storage.guards.identity import new_cluster_id
from tests.archive.leader import ScriptedLeader


@pytest.fixture
def leader() -> ScriptedLeader:
    """An archive whose restore needs a snapshot in several parts, and several segments."""
    leader = ScriptedLeader(tuning=WriterTuning(part_bytes=64), is_new=False)
    leader.run(4.0, leader.commit)
    return leader


def needed_names(leader: ScriptedLeader) -> list[str]:
    head = leader.head
    assert head.base is not None
    assert len(head.base.part_names) > 1 < head.last_segment - head.first_segment
    return [*head.base.part_names, *map(record_name, range(head.first_segment, head.last_segment + 1))]


def damaged_copies(data: bytes) -> Iterator[bytes]:
    for position in range(len(data)):
        yield data[:position]
        yield data[:position] + bytes([data[position] ^ 1 << position % 8]) + data[position + 1 :]
    yield data + b"\0"


def test_corrupt_or_truncated_archive_object_raises_an_error_that_names_the_object(leader: ScriptedLeader) -> None:
    head, chain = leader.head, leader.chain
    assert head.base is not None
    for name in (record_name(head.last_segment), head.base.part_names[0], head.base.class_name):
        number = record_number(name)
        for data in damaged_copies(leader.bucket.objects[name]):
            leader.bucket.objects[name] = data
            with pytest.raises(DamagedArchive, match=re.escape(f"{chain.url}/{name} ")):
                chain.content(name) if number is None else chain.record(number)


def test_decoding_a_damaged_record_header_raises_or_returns_the_original_header(leader: ScriptedLeader) -> None:
    head, name = leader.head, record_name(leader.head.number)
    for data in damaged_copies(leader.bucket.objects[name]):
        try:
            header = decode_header("url", name, data)
        except DamagedArchive:
            continue
        assert header == head


@pytest.mark.parametrize("damage", ["missing", "renamed"])
def test_restore_error_names_the_archive_object_that_is_missing_or_renamed(leader: ScriptedLeader, damage: str) -> None:
    names, objects = needed_names(leader), leader.bucket.objects
    point = point_of(leader.chain.url, leader.head)
    for position, name in enumerate(names):
        original = objects.pop(name)
        if damage == "renamed":
            objects[name] = objects[names[position - 1]]
        with pytest.raises(DamagedArchive, match=re.escape(name)):
            leader.restore(point)
        objects[name] = original
    assert leader.restore(point).last_index() == point.last_index + 1


def test_names_sort_with_the_newest_record_first() -> None:
    numbers = [0, 1, 9_999, 10_000, 10**9]
    assert [record_number(name) for name in sorted(map(record_name, numbers))] == numbers[::-1]


def test_largest_possible_record_header_fits_within_the_header_size_limit() -> None:
    big, time, name = 2**63 - 1, -1.2345678901234567e-100, "\N{GRINNING FACE}" * 255
    numbers = {field: big for field, kind in RecordHeader.__annotations__.items() if kind is int}
    times = {field: time for field, kind in RecordHeader.__annotations__.items() if kind is float}
    others = {
        "number": 10**11 - 1,
        "kind": RecordKind.SEGMENT,
        "group": name,
        "machine_name": name,
        "cluster_id": new_cluster_id(),
        "ancestors": (new_cluster_id(),) * MAX_ANCESTORS,
        "last_command": (big, big),
        "branch": (big, big),
        "base": ArchivedSnapshot(big, big, big, big, big, True, big),
        "gaps": ((time, time),) * MAX_GAPS,
        "is_retired": False,
        "clock": ClockReading(big, time, time),
        "clock_steps": (ClockStep(big, big, time, time),) * MAX_CLOCK_STEPS,
    }
    fields = numbers | times | others
    assert fields.keys() == set(RecordHeader.__struct_fields__)
    header = RecordHeader(**fields)  # type: ignore[arg-type]
    assert decode_header("url", record_name(header.number), encode_record(header)[:MAX_HEADER_BYTES]) == header


class OverwritingBucket(MemoryBucket):
    def create(self, name: str, data: bytes) -> bool:
        self.objects[name] = data
        return True


class LyingBucket(MemoryBucket):
    def create(self, name: str, data: bytes) -> bool:
        is_new, self.objects[name] = name not in self.objects, data
        return is_new


class UnsortedBucket(MemoryBucket):
    def list(self, directory: str) -> Iterator[StoredObject]:
        return (StoredObject(name, 0, 0.0) for name in self.objects)


@pytest.mark.parametrize(
    ("bucket_class", "problem"),
    [
        (OverwritingBucket, "ignores conditional writes"),
        (LyingBucket, "ignores conditional writes"),
        (UnsortedBucket, "lexicographic order"),
    ],
)
def test_store_without_conditional_writes_or_sorted_listings_is_rejected(
    bucket_class: type[MemoryBucket], problem: str
) -> None:
    bucket = bucket_class()
    with pytest.raises(BadConfiguration, match=problem):
        Chain(bucket).probe()
    assert not bucket.objects


def test_bucket_probe_returns_the_current_time_of_the_object_store() -> None:
    assert Chain(MemoryBucket(lambda: 7.0)).probe() == 7.0
