"""A schedule on Ray's workers."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any

import pytest

import rayraft
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_cron_schedule_runs_each_occurrence_exactly_once_across_a_group_restart(
    start_group: Callable[..., Any],
) -> None:
    pytest.importorskip("cronsim")

    def timestamp(tick: datetime) -> float:
        return tick.timestamp()

    coord = start_group(rayraft.Coordinator, "ticking", nodes=1)
    rayraft.Schedule(coord, "tick", "* * * * * *", timestamp).start(missed="all")
    coord.cluster.shutdown()
    coord = start_group(rayraft.Coordinator, "ticking", nodes=1)
    runs, schedule = rayraft.Flows(coord), rayraft.Schedule(coord, "tick")
    upcoming = f"tick/{schedule.next_run():%Y-%m-%dT%H:%M:%SZ}"
    until(lambda: rayraft.Flow(coord, upcoming).status()["state"] != "not begun")
    assert schedule.delete()
    ticks = [rayraft.Flow(coord, name).result(120) for name, _ in runs.list("tick/")]
    assert ticks == [ticks[0] + second for second in range(len(ticks))]
