"""A workflow learns that parts keep failing, and cannot make calls that every replay would repeat."""

# ruff: noqa: F811
from contextlib import suppress
from typing import Any

import pytest

import rayraft
from rayraft import Flow, PartsFailed, Progress
from rayraft.client.interception import not_in_workflows
from rayraft.errors import BadCall
from rayraft.machine.coordination import ledgers
from rayraft.machine.coordination.retries import AT_ONCE
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.workflows.engine import history
from rayraft.workflows.engine.rules import HistoryRules
from tests.workflows.effects.test_flow_object_calls import coord, crashed_after, sandbox  # noqa: F401
from tests.workflows.support import anew, do, log  # noqa: F401


def use_old_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        history, "HistoryRules", lambda generation, is_strict: HistoryRules(generation, is_strict=False)
    )


def work_off(coord: Any, name: str) -> str:
    try:
        for part in Progress(coord, name, ["bad", "good"]):
            with suppress(OSError), part:
                if part.key == "bad":
                    raise OSError("it is cut short")
    except PartsFailed as error:
        return str(error)
    return "ended"


def test_failing_part_raises_in_a_new_run_and_in_its_replay(coord: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "PATIENCE", AT_ONCE + 1)
    monkeypatch.setattr("rayraft.machine.coordination.retries.FIRST_REST", 600.0)
    run = crashed_after(coord, work_off, coord, "new")
    assert Progress(coord, "new").cancel("bad") == 1
    assert "it is cut short" in run.result()
    use_old_rules(monkeypatch)
    assert Flow(coord, "old", work_off, coord, "old").result() == "ended"


@pytest.mark.parametrize(
    "operation",
    [
        lambda: rayraft.start(rayraft.KeyValue, name="kv", data_dir="unused"),
        lambda: rayraft.restore("unused", name="kv", data_dir="unused"),
        lambda: Cluster.add_node(None),  # type: ignore[arg-type]
        lambda: Cluster.shutdown(None),  # type: ignore[arg-type]
        lambda: ShardedCluster("kv").reshard(2),
    ],
)
def test_administration_is_refused_in_a_workflow_function(coord: Any, operation: Any) -> None:
    with pytest.raises(BadCall, match="every replay would repeat it"):
        Flow(coord, "run", operation).result()


@not_in_workflows
def administer() -> str:
    return "done"


def test_administration_is_allowed_in_a_step_and_in_an_old_run(coord: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    @rayraft.step
    def in_step() -> str:
        return administer()

    assert Flow(coord, "new", lambda: in_step()).result() == "done"
    use_old_rules(monkeypatch)
    assert Flow(coord, "old", lambda: administer()).result() == "done"
