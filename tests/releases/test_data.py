"""Today's code opens every directory and backup that a release has written, with all its data."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.code import classes
from rayraft.machine.code.classes import PYTHON_VERSION
from rayraft.machine.code.fingerprint import code_digest
from rayraft.machine.code.modules import uninstall_overlay
from rayraft.machine.sessions import SessionTableSnapshot
from rayraft.machine.wire.requests import Status, encode_request
from rayraft.ray.machines.disk_survey import read_locations
from rayraft.ray.process.hosting.host import has_tombstone
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.storage.event_log import EVENTS_FILE, read_events
from rayraft.storage.guards.identity import read_identity
from rayraft.storage.guards.lineage import DiskLineage
from rayraft.storage.guards.lineage_store import LineageFiles
from tests.releases.calls import HERE, outcome_of, without_words
from tests.releases.support import Disk, Founding, Sample, StoredGroup, plant, replayed, samples, users_code
from tests.replica.support import Caller

stored = pytest.mark.parametrize("sample", samples())
backups = pytest.mark.parametrize("sample", samples(backups=True))


@pytest.fixture(autouse=True)
def one_group_in_a_process() -> Iterator[None]:
    """As in a node's process, the modules that were stored with one group must not be there for the next."""
    yield
    uninstall_overlay()
    classes.load_first_working_pickle.cache_clear()


@pytest.mark.long
@stored
def test_group_from_an_older_release_opens_intact_and_accepts_writes(
    sample: Sample, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir, founding = sample.unpack(tmp_path), users_code(sample, monkeypatch)
    check_opens_and_goes_on(sample, data_dir, founding, founding)


@pytest.mark.long
@backups
def test_backup_from_an_older_release_restores_and_accepts_writes(
    sample: Sample, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founding = users_code(sample, monkeypatch)
    check_opens_and_goes_on(sample, tmp_path, plant(sample.path, tmp_path), founding)


@pytest.mark.long
@stored
def test_replaying_logs_of_older_releases_gives_the_original_results(
    sample: Sample, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founding = users_code(sample, monkeypatch)
    for node, disk in Disk.all_of(sample.unpack(tmp_path)).items():
        if node not in sample.found["witnesses"] and not disk.identity.removed:
            outcomes = replayed(disk, founding)
            assert outcomes, f"there is no command in the log of node {node}"
            expected = sample.found["outcomes"][-len(outcomes) :]
            if sample.found["class"] == "KeyValue":
                outcomes, expected = map(without_words, outcomes), map(without_words, expected)
            assert list(outcomes) == list(expected)


@pytest.mark.long
def test_event_logs_of_older_releases_are_readable(tmp_path: Path) -> None:
    told = 0
    for number, parameter in enumerate(samples()):
        data_dir = parameter.values[0].unpack(tmp_path / str(number))
        for path in data_dir.glob(f"*/{EVENTS_FILE}"):
            assert "started on" in read_events(path.parent)[0].what
            told += 1
    assert told, "no sample has events"


@pytest.mark.long
@stored
def test_class_and_location_metadata_of_older_releases_is_readable(
    sample: Sample, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`start` reads this before any node runs."""
    cls, *_ = users_code(sample, monkeypatch)
    for node, disk in Disk.all_of(sample.unpack(tmp_path)).items():
        assert node in read_locations(disk.path), "it does not know where its group lives"
        founding = disk.identity.founding
        if founding is not None and not sample.found["version"]:
            methods = dict.fromkeys(founding.commands, True) | dict.fromkeys(founding.queries, False)
            assert founding.name == cls.__name__
            assert sample.found["methods"].items() <= methods.items()  # KeyValue has got more of them
            if founding.python == PYTHON_VERSION:
                assert founding.code == code_digest(cls), "every stored group would be told that its code was edited"


def check_opens_and_goes_on(sample: Sample, data_dir: Path, founding: Founding, users: Founding) -> None:
    command = further_command(users[0])
    group = StoredGroup(data_dir, founding)
    group.catch_up()
    if not sample.is_backup:
        check_members(group, sample.found)
        check_digests(group, sample.found)
        check_repeated_requests(group, sample.found)
    check_state(group, sample.found)
    expected = repr(Caller(group, group.elect()).run(group.elect(), *command))
    group.catch_up()
    answers = group.answers(sample.found["answers"])
    assert answers != [answer for *_, answer in sample.found["answers"]], "the new command has changed nothing"
    group.save_all()
    group.close()

    again = StoredGroup(data_dir, founding)  # now with a snapshot by today's code
    again.catch_up()
    assert again.answers(sample.found["answers"]) == answers, f"{command}, which returned {expected}, is lost"
    again.close()


def further_command(cls: type) -> tuple[Any, ...]:
    """Return a command that changes the state, with arguments of the user's classes."""
    code = cls.__init__.__globals__  # type: ignore[misc]
    if cls.__name__ == "Ledger":
        return "book", "ann", code["Booking"](code["Kind"].DEPOSIT, 7)
    if cls.__name__ == "Shop":
        return "put_in", code["Item"]("scarf", code["Size"].LARGE, 1)
    if cls.__name__ == "Diary":
        return "write", code["Page"]("today", code["Mood"].BAD)
    if cls.__name__ == "Pictures":
        return "shrink", "today.png"
    if cls.__name__ == "Offers":
        return "offer", "for today", 1e8
    if cls.__name__ == "Weights":
        return "add", "bias", 1
    if cls.__name__ == "Desk":
        return "open", "today"
    if cls.__name__ == "Board":
        return "sit", "today", "m/3/c"
    if cls.__name__ == "Coordinator":
        return "acquire", "lock/today", "m/3/c#1"
    return "put", "today", {"a": [1]}


def check_members(group: StoredGroup, found: dict[str, Any]) -> None:
    configuration = group.elect().raft.configuration
    for kind in ("voters", "learners", "witnesses", "preferred"):
        assert list(getattr(configuration, kind)) == found[kind]
    assert sorted(group.disks) == sorted(found["voters"] + found["learners"]), "others are removed, by their disks"


def check_digests(group: StoredGroup, found: dict[str, Any]) -> None:
    # d27a0d8 reported digests of the state with the clients' sessions, later versions of the state alone.
    # Since 3.0.0, that of a user's class is the linear hash.
    replicas = {  # from b13eb54 on, a witness reports none
        node: replica
        for node, replica in group.replicas.items()
        if str(node) in found["digests"] or node not in found["witnesses"]
    }
    whole = {str(node): replica.machine.digest().hex() for node, replica in replicas.items()}
    state = {str(node): replica.machine.machine.digest().hex() for node, replica in replicas.items()}
    linear = {str(node): replica.machine.digests.for_operators().hex() for node, replica in replicas.items()}
    assert found["digests"] in (whole, state, linear), (
        "the hash of an equal state is another one: logs hold the hashes that nodes have compared, and one that opens "
        "an older log would take itself for wrong"
    )
    assert not any(replica.halted or replica.checks.divergence_check.divergence for replica in group.replicas.values())


def check_repeated_requests(group: StoredGroup, found: dict[str, Any]) -> None:
    """A client that repeats a request after the upgrade gets the first answer again."""
    leader = group.elect()
    sessions = msgspec.msgpack.decode(leader.machine.sessions.dump(), type=SessionTableSnapshot).sessions
    assert sessions
    for session, known in sessions:
        answers: list[bytes] = []
        leader.submit(
            encode_request(session, known.last_applied_request, 0, [encode_call("another", (), {})]), answers.append
        )
        group.until(lambda answers=answers: answers)
        assert Status(answers[0][0]) is Status.OK
        for result in decode_results(answers[0][1:]):
            outcome = outcome_of(lambda result=result: unwrap_result(result))
            assert outcome in found["outcomes"] or found.get("has_other_clients")


def check_state(group: StoredGroup, found: dict[str, Any]) -> None:
    assert group.answers(found["answers"]) == [answer for *_, answer in found["answers"]]
    machine = group.elect().machine.machine
    assert (machine.cls.__name__, machine.version) == (found["class"], found["version"])  # type: ignore[attr-defined]
    assert found["methods"].items() <= machine.methods.items()  # type: ignore[attr-defined]


def test_tombstones_of_an_older_release_are_readable(tmp_path: Path) -> None:
    Sample(HERE / "cc34b9c" / "resharded.tar.xz", {}).unpack(tmp_path)
    config = Settings().replica_config(1)
    specs = [NodeSpec(f"spread#{n}", 1, str(tmp_path / f"whole/shard-{n}/node-1"), b"", config) for n in range(3)]
    assert [has_tombstone(spec, "cfb8ba2e42c31da4") for spec in specs] == [False, True, True]


def test_disk_rollback_detection_records_of_an_older_release_load_without_conflicts(tmp_path: Path) -> None:
    data_dir = Sample(HERE / "84addc0" / "members.tar.xz", {"stored_at": "/tmp/rayraft-releases/members"}).unpack(
        tmp_path
    )
    identities = {path: identity for path in data_dir.glob("node-*") if (identity := read_identity(path))}
    records = {each.node_id: LineageFiles(path).load(each.cluster_id) for path, each in identities.items()}
    assert len(records) > 1
    for node, record in records.items():
        assert record.lineages[node].incarnations
        assert not any(
            record.lineages[node].conflicts_with(each.lineages.get(node, DiskLineage())) for each in records.values()
        )
