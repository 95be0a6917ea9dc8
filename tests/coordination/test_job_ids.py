"""The ID of a completed job lasts for a stated time, whatever the load."""

from typing import Any

import pytest

from rayraft.errors import Overloaded
from rayraft.machine.coordination import queues
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.queues import ID_LIFETIME_MS, QueueState
from rayraft.machine.objects import ObjectMachine
from tests.machine.support import restored, run, saved

MINUTE_MS = 60_000


class Jobs:
    """One queue of a coordinator, which is saved and loaded after every call."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.machine, self.time = ObjectMachine(Coordinator), 1
        monkeypatch.setattr(queues, "now", lambda: self.time / 1000)

    @property
    def coordinator(self) -> Any:
        return self.machine._object

    def put(self, ids: str) -> Any:
        [added] = run(self.machine, "put", "queue/q", "p#1", [*ids], ids=[*ids])
        self._restart()
        return added

    def complete(self, ids: str) -> None:
        assert self.put(ids) == len(ids)
        for each in ids:
            assert run(self.machine, "take", "queue/q", "p#2", keep=False) == [each, 1]
        self._restart()

    def _restart(self) -> None:
        before, self.machine = self.machine, restored(Coordinator, saved(self.machine))
        self.coordinator.check()
        assert self.machine.digest() == before.digest()


@pytest.fixture
def jobs(monkeypatch: pytest.MonkeyPatch) -> Jobs:
    monkeypatch.setattr(queues, "REMEMBERED", 2)
    monkeypatch.setattr(queues, "MAX_RETIRED_IDS", 5)
    return Jobs(monkeypatch)


def test_id_lasts_an_hour_and_then_while_it_is_recent(jobs: Jobs) -> None:
    jobs.complete("abcdef")
    jobs.time += ID_LIFETIME_MS
    assert jobs.put("abcdef") == 0
    jobs.time += MINUTE_MS
    assert jobs.put("ef") == 0
    assert jobs.put("abcd") == 4


def test_new_ids_are_refused_at_the_bound_until_others_expire(jobs: Jobs) -> None:
    jobs.complete("abcdefg")
    with pytest.raises(Overloaded, match="added no job"):
        jobs.put("ah")
    assert jobs.put("a") == 0
    assert run(jobs.machine, "put", "queue/q", "p#1", ["without an ID"]) is True
    jobs.time += ID_LIFETIME_MS + MINUTE_MS
    assert jobs.put("h") == 1


def test_restored_job_that_is_cancelled_frees_its_id(jobs: Jobs) -> None:
    jobs.complete("abc")
    jobs.coordinator._places["queue/q"].restore([("a", ("a", 1))], jobs.coordinator)
    assert run(jobs.machine, "drop", "queue/q", ["a"]) == 1
    assert jobs.put("a") == 1


def test_ids_that_were_stored_without_times_are_kept(jobs: Jobs) -> None:
    stored = {}, 3, 0, [], {}, {}, {}, {}, {}, {"c": None}, {"a": None, "b": None}
    jobs.coordinator._places["queue/q"] = QueueState.load(stored)
    jobs.time += 2 * ID_LIFETIME_MS
    jobs.complete("def")
    assert jobs.put("abcdef") == 0
