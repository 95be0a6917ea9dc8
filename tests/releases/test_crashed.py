"""The groups of a killed program open whole, and its actor and its workflow go on (`tests.releases.crashed`)."""

import json
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.actor import ActorHandle

import rayraft
from rayraft.raft.types import EntryKind
from tests.releases.calls import HERE, shown
from tests.releases.crashed import DIRECTORIES, FILE, SCRIPT
from tests.releases.support import Disk, mark_as_original
from tests.support import HANG_TIMEOUT, run
from tests.tarballs import extract


@pytest.fixture(params=sorted(HERE.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def groups(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    """Unpack the sample into ``tmp_path``, and return what the release found in each group."""
    found = json.loads(request.param.with_suffix(".json").read_text())
    extract(request.param.read_bytes(), tmp_path, "fully_trusted")
    return found["groups"]


def in_fresh_process(data_dir: Path, checks: str) -> None:
    """Run ``checks`` on the stored ``group``, in a process that has nothing of the script."""
    opening = f"""
        from pathlib import Path
        from tests.releases.support import StoredGroup
        from tests.replica.support import ask, result_of

        group = StoredGroup(Path({str(data_dir)!r}), (object, (), {{}}))
        leader = group.catch_up()
        """
    run(opening, checks, "group.close()")


@pytest.mark.long
@pytest.mark.parametrize("name", DIRECTORIES)
def test_snapshot_and_log_give_the_same_answers_and_digest(name: str, groups: dict[str, Any], tmp_path: Path) -> None:
    data_dir = tmp_path / DIRECTORIES[name]
    with closing(Disk.all_of(data_dir)[1].log()) as log:
        tail = log.entries(log.snapshot().index + 1, log.last_index() + 1, 1 << 30)
        assert log.snapshot().index > 1
        assert EntryKind.COMMAND in {entry.kind for entry in tail}
    checks = f"""
        found = {groups[name]!r}
        answers = group.answers(found["answers"])
        assert answers == [answer for *_, answer in found["answers"]], answers
        assert leader.machine.digests.of_object().hex() == found["digest"]
        """
    in_fresh_process(data_dir, checks)


@pytest.mark.long
@pytest.mark.usefixtures("groups")
@pytest.mark.parametrize(("name", "method", "prefix"), [("fleet", "pilot", ""), ("harbor", "get", "pilot/")])
def test_client_unwraps_stored_actor_handles(name: str, method: str, prefix: str, tmp_path: Path) -> None:
    """Their actor ended with its Ray cluster, so the kind of the wrapped object stands in for that object."""
    checks = f"""
        from rayraft.machine.pickling.external_objects import Foreign

        Foreign.open = lambda self: self.kind
        for place in ("snapshot", "log"):
            answers = ask(leader, {method!r}, {prefix!r} + place)
            group.until(lambda: answers)
            assert result_of(answers) == "ActorHandle", place
        """
    in_fresh_process(tmp_path / DIRECTORIES[name], checks)


@pytest.mark.cluster
def test_program_goes_on_in_a_new_ray_cluster(
    groups: dict[str, Any], start_group: Callable[..., Any], tmp_path: Path
) -> None:
    mark_as_original(tmp_path)
    script: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(SCRIPT.read_text().partition("\nif __name__")[0], SCRIPT.name, "exec"), script)
    settings = rayraft.Settings(replay_check="outcomes")  # the log names the patch release of Python that wrote it
    fleet = start_group(script["Fleet"], "fleet", nodes=1, settings=settings)
    harbor = start_group(rayraft.KeyValue, "harbor", nodes=1)
    stock = rayraft.start(
        rayraft.KeyValue, name="stock", data_dir=tmp_path / "stock", shards=2, nodes=1, supervise=False
    )
    try:
        office = start_group(rayraft.Coordinator, "office", nodes=1)
        assert shown(fleet.everything()) == groups["fleet"]["answers"][0][-1]
        check_actor_handles(script, fleet, harbor)
        check_durable_actor(script)
        check_locks_and_jobs(office)
        check_workflow(script, office, harbor, stock)
    finally:
        stock.cluster.shutdown()


def check_actor_handles(script: dict[str, Any], fleet: Any, harbor: Any) -> None:
    """A handle works only in its own Ray cluster. `tests/ray/test_released.py` reads one that a release has stored."""
    for place in ("snapshot", "log"):
        for stored in (fleet.pilot(place), harbor.get(f"pilot/{place}")):
            with pytest.raises(rayraft.Unreadable, match="an actor handle from a different Ray cluster"):
                stored.greet.remote()
    pilot = script["Pilot"].remote()
    fleet.hire("today", pilot)
    harbor.put("pilot/today", pilot)
    for stored in (fleet.pilot("today"), harbor.get("pilot/today")):
        assert type(stored) is ActorHandle
        assert ray.get(stored.greet.remote()) == "ahoy"
    ray.kill(pilot)


def check_durable_actor(script: dict[str, Any]) -> None:
    logbook = script["Logbook"].remote()
    ray.get(logbook.add.remote(script["Trip"]("today", script["Cargo"].TEA)))
    assert ray.get(logbook.ports_with_tea.remote()) == ["snapshot 1", "log 1", "today"]
    ray.kill(logbook)


def check_locks_and_jobs(office: Any) -> None:
    """The killed script held each lock, and one job of each queue."""
    for name in ("snapshot", "log"):
        held = rayraft.Lock(office, name).acquire(timeout=HANG_TIMEOUT)
        assert held is not None
        held.release()
        ports = set()
        for _ in range(2):
            with (job := rayraft.Queue(office, name).take(timeout=HANG_TIMEOUT)):
                ports.add(job.value.port)
        assert ports == {"taken", "waiting"}


def check_workflow(script: dict[str, Any], office: Any, harbor: Any, stock: Any) -> None:
    voyage = rayraft.Flow(office, "voyage")
    voyage.send("Oslo")
    with pytest.raises(rayraft.Unreadable, match=r"upgrade\(function, run\.name\), then call run\.retry"):
        voyage.result(HANG_TIMEOUT)  # no worker has the script
    assert rayraft.Flows(office).upgrade(script["voyage"], prefix="voyage") == 1
    assert voyage.retry()
    first, last = voyage.result(HANG_TIMEOUT)
    assert first == (("Riga", "TEA", "before"), 1)
    assert last == ([("Oslo", "COAL", "after")], 2)
    assert harbor.get("loads") == 2
    assert dict(stock.scan()) == dict.fromkeys("abcd", 2) | dict.fromkeys("efgh", "log")
