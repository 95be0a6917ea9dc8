"""Interrupting a query: only inside it, and never in an import."""

from __future__ import annotations

import importlib
import sys
import threading
from pathlib import Path

import pytest

from rayraft.machine.interrupter import Interrupter, QueryTimeLimitExceeded


@pytest.fixture
def interrupter() -> Interrupter:
    """Return one without a monitor thread: the test calls `check`."""
    made = Interrupter()
    made._wake_monitor = lambda interval: None  # type: ignore[method-assign]
    return made


def check_from_another_thread(interrupter: Interrupter) -> None:
    thread = threading.Thread(target=interrupter.interrupt_if_overdue)
    thread.start()
    thread.join()


def test_the_work_between_two_calls_is_not_interrupted(interrupter: Interrupter) -> None:
    steps: list[str] = []

    def work() -> None:
        interrupter.call_interruptibly(steps.append, "first")
        check_from_another_thread(interrupter)
        steps.append("between")
        interrupter.call_interruptibly(steps.append, "second")

    with pytest.raises(QueryTimeLimitExceeded):
        interrupter.run_with_time_limit(0.0, work)
    assert steps == ["first", "between"]
    assert interrupter.run_with_time_limit(0.0, interrupter.call_interruptibly, len, steps) == 2, (
        "the next packet begins anew"
    )
    assert not interrupter.interrupt_if_overdue()


def test_an_import_is_not_interrupted(
    interrupter: Interrupter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "slow_to_import.py").write_text("import sys\nsys.while_importing()\ncomplete = True\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "while_importing", lambda: check_from_another_thread(interrupter), raising=False)
    try:
        assert interrupter.run_with_time_limit(
            0.0, interrupter.call_interruptibly, importlib.import_module, "slow_to_import"
        ).complete
    finally:
        sys.modules.pop("slow_to_import", None)
