"""The history of the simulated clients is checked, too. It reveals bugs even when no invariant looks for them."""

from typing import Any

import pytest

from rayraft.lab.history import History, Report, check
from rayraft.lab.simulation import simulate
from rayraft.lab.simulation.checks import oracle
from rayraft.lab.simulation.checks.invariants import Invariants
from rayraft.lab.simulation.checks.oracle import OPERATIONS_PER_KEY, ClientHistory
from rayraft.lab.simulation.world import World
from rayraft.machine.sessions import SessionTable
from rayraft.replica.queries.read_path import ReadHandler
from tests.lab.simulation.mutations import retry_applied_twice
from tests.lab.simulation.support import first_failure

LIMIT = 30  # seeds


@pytest.mark.long
def test_linearizability_check_alone_detects_stale_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node answers reads from its own state, and the invariant on reads is switched off."""

    def answer_at_once(self: ReadHandler) -> None:
        reads, self.new_reads = self.new_reads, []
        for pending in reads:
            self._run_pending(pending)

    monkeypatch.setattr(ReadHandler, "start_new_reads", answer_at_once)
    monkeypatch.setattr(Invariants, "on_read_reply", lambda self, *given: None)
    failure = first_failure(simulate, range(LIMIT), seconds=15.0)
    assert failure.violation.name == "linearizable history"
    assert "cannot be linearized; expected" in str(failure.violation)


def test_linearizability_check_alone_detects_a_command_applied_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other checks, which would find this first, are switched off."""
    monkeypatch.setattr("rayraft.lab.simulation.checks.model.ReferenceModel.apply", lambda self, entry, replies: "")
    for blind in ("on_command_reply", "on_read_reply", "_check_matches_model"):
        monkeypatch.setattr(Invariants, blind, lambda *_: None)
    monkeypatch.setattr(SessionTable, "check", lambda self: None)
    monkeypatch.setattr("rayraft.lab.simulation.world.World.check_final_state", lambda self: None)
    retry_applied_twice(monkeypatch)
    assert SessionTable.reply_without_applying.__name__ == "<lambda>"  # the bug is in place
    failure = first_failure(simulate, range(LIMIT), seconds=15.0)
    assert failure.violation.name == "linearizable history"


@pytest.mark.long
def test_simulated_histories_cover_every_operation_type_and_need_few_checker_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    checked: list[tuple[History, Report]] = []

    def recording_check(history: History, model: Any) -> Report:
        checked.append((history, check(history, model)))
        return checked[-1][1]

    monkeypatch.setattr(oracle, "check", recording_check)
    for seed in range(10):
        simulate(seed, seconds=15.0)
    for history, report in checked:
        assert all(not one.is_open for one in history.operations)  # a run ends when all is answered
        assert max(map(len, history.by_key().values()), default=0) <= OPERATIONS_PER_KEY + 1  # with the final read
        assert report.transitions_tried < 100 * max(report.operations, 100)
    assert len({one.kind for history, _ in checked for one in history.operations}) == 5
    assert sum(report.operations for _, report in checked) > 500
    assert sum(report.keys for _, report in checked) > 50


def test_a_history_that_is_not_linearizable_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    end = ClientHistory.end

    def forgetful(self: ClientHistory, request: Any, results: list[Any], **options: bool) -> None:
        end(self, request, [0 if result == 10 else result for result in results], **options)

    monkeypatch.setattr(ClientHistory, "end", forgetful)
    failure = first_failure(simulate, range(10), seconds=15.0)
    assert failure.violation.name == "linearizable history"


def test_lost_write_is_detected_even_if_no_client_reads_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "leader_state", lambda self: {})
    assert first_failure(simulate, range(1), seconds=2.0).violation.name == "linearizable history"
