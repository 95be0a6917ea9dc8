"""The history of the simulated clients is checked, too. It reveals bugs even when no invariant looks for them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rayraft.lab.history import Recording, Report
from rayraft.lab.simulation import simulate
from rayraft.lab.simulation.invariants import Invariants
from rayraft.lab.simulation.record import OPERATIONS_PER_KEY, ClientHistory
from rayraft.machine.sessions import SessionTable
from rayraft.replica.reading import ReadHandler
from tests.simulation.mutations import MUTATIONS
from tests.simulation.support import first_failure

LIMIT = 30  # seeds


def test_stale_reads_are_found_by_the_clients_alone(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_command_applied_twice_is_found_by_the_clients_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other checks, which would find this first, are switched off."""
    monkeypatch.setattr("rayraft.lab.simulation.model.ReferenceModel.apply", lambda self, entry, replies: "")
    for blind in ("on_command_reply", "on_read_reply", "_check_matches_model"):
        monkeypatch.setattr(Invariants, blind, lambda *_: None)
    monkeypatch.setattr(SessionTable, "check", lambda self: None)
    monkeypatch.setattr("rayraft.lab.simulation.world.World.compare_states", lambda self: None)
    MUTATIONS["retry_applied_twice"](monkeypatch)
    assert SessionTable.reply_without_applying.__name__ == "<lambda>"  # the bug is in place
    failure = first_failure(simulate, range(LIMIT), seconds=15.0)
    assert failure.violation.name == "linearizable history"


def reports(monkeypatch: pytest.MonkeyPatch, seeds: range) -> list[tuple[ClientHistory, Report]]:
    found: list[tuple[ClientHistory, Report]] = []
    real: Callable[[ClientHistory], Report] = ClientHistory.check

    def check(self: ClientHistory) -> Report:
        found.append((self, real(self)))
        return found[-1][1]

    monkeypatch.setattr(ClientHistory, "check", check)
    for seed in seeds:
        simulate(seed, seconds=15.0)
    return found


def test_the_histories_are_worth_something_and_small(monkeypatch: pytest.MonkeyPatch) -> None:
    """They have many operations of every kind, all with an answer, and few enough for each key to check them fast."""
    found = reports(monkeypatch, range(10))
    kinds = set()
    for record, report in found:
        history = record.history()
        assert all(not one.is_open for one in history.operations)  # a run ends when all is answered
        assert max(map(len, history.by_key().values()), default=0) <= OPERATIONS_PER_KEY
        assert report.transitions_tried < 100 * max(report.operations, 100)
        kinds |= {one.kind for one in history.operations}
    assert len(kinds) == 5
    assert sum(report.operations for _, report in found) > 500
    assert sum(report.keys for _, report in found) > 50


def test_a_history_that_is_not_linearizable_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    end = Recording.end

    def forgetful(self: Recording, ticket: int, output: object = None) -> None:
        end(self, ticket, 0 if output == 10 else output)

    monkeypatch.setattr(Recording, "end", forgetful)
    failure = first_failure(simulate, range(10), seconds=15.0)
    assert failure.violation.name == "linearizable history"
