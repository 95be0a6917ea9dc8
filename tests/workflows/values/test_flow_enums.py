"""A run with enums in its calls resumes, whichever Python and version of rayraft have recorded it."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from rayraft import Flow, FlowStopped, step
from tests.coordination.support import Processes
from tests.machine.enums import Color, Level, hash_as_1_1_0, pickle_enums
from tests.workflows.support import anew, crash, do, log  # noqa: F401


class Painter:
    def __init__(self, color: Color) -> None:
        self.color = color

    @step
    def paint(self, *things: Any) -> None:
        log.do("paint")


@step
def mix(*things: Any) -> None:
    log.do("mix")


def decorate(color: Color) -> Any:
    colors = [color] * 20  # long enough for its hash to be cached
    for _ in range(3):
        mix(colors)
    mix({Level.LOW: color}, np.ones((2, 3), order="F"))
    Painter(color).paint("wall")
    return do("end")


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("record_with", [pickle_enums, hash_as_1_1_0])
def test_recorded_calls_with_enums_are_replayed(
    processes: Processes, record_with: Callable[..., None], by_name: bool, caplog: pytest.LogCaptureFixture
) -> None:
    _, coord = processes.new()
    with pytest.MonkeyPatch.context() as patch:
        record_with(patch, by_name=by_name)
        crash(Flow(coord, "main", decorate, Color.RED), before="end")
    assert Flow(coord, "main", decorate, Color.RED).result() == "end"
    assert log == [*["mix"] * 4, "paint", "end"]
    assert "different arguments" not in caplog.text


def test_another_member_stops_the_replay(processes: Processes) -> None:
    _, coord = processes.new()
    with pytest.MonkeyPatch.context() as patch:
        hash_as_1_1_0(patch, by_name=True)
        crash(Flow(coord, "main", lambda: decorate(Color.RED)), before="end")
    with pytest.raises(FlowStopped, match="GREEN"):
        Flow(coord, "main", lambda: decorate(Color.GREEN)).result()
