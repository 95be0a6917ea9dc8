"""The decisions about who may extend an archive, and where one may be created."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from rayraft.archive import layout
from rayraft.archive.chain import Chain
from rayraft.archive.inspection import find_chains
from rayraft.archive.layout import check_layout
from rayraft.archive.ownership import (
    ResumedGroup,
    ResumeVerdict,
    create_archive,
    has_departure,
    judge_resumed,
    record_departure,
    take_over,
)
from rayraft.archive.records import RecordHeader, RecordKind
from rayraft.archive.start_decision import MemberDisk, StartAction, StartFacts, decide_start
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from rayraft.errors import DamagedArchive, WrongArchive
from rayraft.machine.archive_state import ArchiveSettings, ArchiveState, Attach, Attachment
from rayraft.raft.types import Configuration
from tests.archive.leader import ScriptedLeader

HEAD = RecordHeader(
    number=9, kind=RecordKind.NOTE, group="g", epoch=1, cluster_id="id", time=0, lease=15, last_index=20, branch=(3, 7)
)


@pytest.mark.parametrize(
    ("disks", "configuration", "resumes"),
    [
        ([1], Configuration((1,)), True),
        ([1, 2], Configuration((1, 2, 3, 4, 5)), False),
        ([1, 3], Configuration((1, 2, 3), witnesses=(3,)), True),
        ([1, 2], Configuration((1, 4, 5)), False),
        ([1, 2], Configuration((1, 2, 3), outgoing=(1, 4, 5)), False),
    ],
)
def test_takeover_restores_from_the_archive_only_if_the_local_disks_lack_a_quorum(
    disks: list[int], configuration: Configuration, resumes: bool
) -> None:
    facts = StartFacts([MemberDisk(node, "id") for node in disks], configuration, head=HEAD)
    expected = StartAction.RESUME if resumes else StartAction.RESTORE
    assert decide_start(facts._replace(takeover=True)) is expected
    assert decide_start(facts._replace(head=replace(HEAD, lease=0))) is expected
    assert decide_start(facts) is StartAction.RESUME, "they may be ahead of the archive"


@pytest.mark.parametrize(
    ("facts", "by_default", "with_takeover"),
    [
        ({}, ResumeVerdict.CONTINUE, ResumeVerdict.CONTINUE),
        ({"is_copy": True, "may_have_twin": True}, ResumeVerdict.COPY, ResumeVerdict.CONTINUE),
        ({"may_have_twin": True}, ResumeVerdict.AWAIT_WRITER, ResumeVerdict.CONTINUE),
        ({"commit": 19}, ResumeVerdict.RESTORE, ResumeVerdict.RESTORE),
        ({"commit": 19, "is_copy": True}, ResumeVerdict.COPY, ResumeVerdict.RESTORE),
        ({"commit": 19, "is_copy": True, "is_rollback": True}, ResumeVerdict.RESTORE, ResumeVerdict.RESTORE),
        ({"is_copy": True, "is_rollback": True}, ResumeVerdict.COPY, ResumeVerdict.CONTINUE),
        ({"branch_points": [(3, 7), (18, 9)]}, ResumeVerdict.RESTORE, ResumeVerdict.RESTORE),
        ({"is_fenced": True, "commit": 19}, ResumeVerdict.FORKED, ResumeVerdict.RESTORE),
    ],
)
def test_whether_a_restarted_group_may_keep_its_archive_depends_on_log_disks_and_takeover(
    facts: dict[str, Any], by_default: ResumeVerdict, with_takeover: ResumeVerdict
) -> None:
    group = ResumedGroup(21, [(3, 7), (21, 8)])._replace(**facts)
    assert [judge_resumed(HEAD, group, takeover=each) for each in (False, True)] == [by_default, with_takeover]


def test_resuming_on_a_released_archive_does_not_wait_for_another_writer() -> None:
    group = ResumedGroup(21, [], may_have_twin=True)
    assert judge_resumed(replace(HEAD, lease=0), group, takeover=False) is ResumeVerdict.CONTINUE


def test_archive_settings_update_from_an_older_client_preserves_the_launch_id() -> None:
    state, settings = ArchiveState(), ArchiveSettings("/archive", 1.0, 1 << 20, 1.0)
    state.apply(Attach(Attachment(settings, "id", 1, launch="launch")))
    state.apply(Attach(Attachment(replace(settings, interval=2.0), "id", 1)))
    loaded = ArchiveState()
    loaded.load(state.dump())
    assert loaded.attachment.launch == "launch"


@pytest.mark.parametrize(
    ("existing", "new", "problem"),
    [
        ("kv/shard-0", "kv", "with shards"),
        ("kv", "kv/shard-0", "without shards"),
        ("kv", "kv/log/inner", "inside another archive"),
        ("kv/shard-0", "kv/inner", "inside another archive"),
        ("kv/shard-0", "kv/inner/shard-0", "inside another archive"),
        ("team/kv", "team", "contains another archive"),
        ("team/kv/shard-0", "team/shard-0", "contains another archive"),
        ("kv", "kv2", ""),
        ("kv", "kv/shard-1", ""),
        ("kv/shard-0", "kv/shard-1", ""),
        ("kv/shard-1", "kv/shard-0", ""),
    ],
)
def test_new_archive_that_overlaps_an_existing_archive_is_rejected(
    existing: str, new: str, problem: str, tmp_path: Path
) -> None:
    create_archive(Chain(open_bucket(str(tmp_path / existing))), "g", "id", 0.0, "Class", None, 1)
    try:
        check_layout(open_bucket, str(tmp_path / new), is_shard="shard" in new)
        message = ""
    except WrongArchive as error:
        message = str(error)
    assert problem in message
    assert bool(problem) == bool(message)


@pytest.mark.parametrize("existing", ["kv", "kv/shard-0"])
def test_archive_with_a_missing_log_is_reported_as_damaged_not_empty(
    existing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "CREATION_SECONDS", 0.0)
    create_archive(Chain(open_bucket(str(tmp_path / existing))), "g", "id", 0.0, "Class", b"class", 1)
    shutil.rmtree(tmp_path / existing / "log")
    with pytest.raises(DamagedArchive, match="log/ is missing"):
        check_layout(open_bucket, str(tmp_path / "kv"), is_shard=False)
    [chain] = find_chains(str(tmp_path / "kv"))
    assert [each.name for each in verify_archive(chain).damage] == ["log"]


def test_departure_fences_no_writer_and_counts_until_the_archive_has_another_entry() -> None:
    leader = ScriptedLeader()
    assert leader.commit_durably()
    assert not has_departure(leader.chain, leader.head)
    record_departure(leader.chain, "cluster", leader.head.last_index)
    leader.run(100)
    assert has_departure(leader.chain, leader.head)
    assert leader.commit_durably()
    assert not has_departure(leader.chain, leader.head)


def test_departure_outlasts_a_restore_that_failed() -> None:
    leader = ScriptedLeader()
    assert leader.commit_durably()
    record_departure(leader.chain, "cluster", leader.head.last_index + 1)
    assert take_over(leader.chain, leader.head, "restored", 2)
    assert has_departure(leader.chain, leader.head)


@pytest.mark.parametrize(("cluster_id", "commit"), [("predecessor", 9), ("cluster", 1)])
def test_outdated_disks_record_no_departure(cluster_id: str, commit: int) -> None:
    leader = ScriptedLeader()
    assert leader.commit_durably()
    record_departure(leader.chain, cluster_id, commit)
    assert not has_departure(leader.chain, leader.head)
