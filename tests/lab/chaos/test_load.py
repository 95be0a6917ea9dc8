"""The adaptive load of a chaos run."""

import sys
import threading
from itertools import count
from pathlib import Path

import pytest

from rayraft.lab.chaos import load
from rayraft.lab.chaos.load import MIN_SHARE, PERIOD_SECONDS, LoadController, Throttle, next_share, rest_seconds
from rayraft.lab.chaos.run import ChaosPlan
from rayraft.lab.cpu import CpuTicks, cpu_ticks


@pytest.mark.parametrize(("other_load", "lowest", "highest"), [(0.1, 0.15, 0.36), (1.0, MIN_SHARE, MIN_SHARE)])
def test_adaptive_load_converges_to_the_spare_cpu_capacity(other_load: float, lowest: float, highest: float) -> None:
    shares = [1.0]
    for _ in range(100):  # at full load, the clients need twice the available CPU time
        shares.append(next_share(shares[-1], max(0.0, 1 - other_load - 2 * shares[-1])))
    assert lowest <= min(shares[5:]) <= max(shares[5:]) <= highest


def test_adaptive_load_rises_to_full_on_an_idle_machine() -> None:
    share = MIN_SHARE
    for _ in range(40):
        share = next_share(share, 0.9)
    assert share == 1.0


def test_throttled_clients_resume_together_at_the_next_period() -> None:
    start = 100 * PERIOD_SECONDS
    assert rest_seconds(0.2, start + 0.1 * PERIOD_SECONDS) == 0.0
    for now in (start + 0.3 * PERIOD_SECONDS, start + 0.9 * PERIOD_SECONDS):
        assert now + rest_seconds(0.2, now) == pytest.approx(start + PERIOD_SECONDS)
        assert rest_seconds(1.0, now) == 0.0


def test_chaos_load_adapts_by_default_but_not_with_the_saturate_or_repeats_option(tmp_path: Path) -> None:
    assert ChaosPlan().adapts_load
    assert not ChaosPlan(saturate=True).adapts_load
    assert not ChaosPlan(repeats=1).adapts_load
    assert Throttle(tmp_path).stretch(0.2) == 0.2


def test_load_controller_surge_lifts_client_throttling(tmp_path: Path) -> None:
    controller, throttle = LoadController(tmp_path), Throttle(tmp_path)
    assert (throttle.stretch(1.0), throttle.stretch(1.0, at_most=3.0)) == (1 / MIN_SHARE, 3.0)
    controller.surge()
    assert throttle.share == 1.0


def test_load_controller_raises_the_published_load_while_the_cpu_is_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks, shares, done = count(), list[float](), threading.Event()

    def idle_cpu() -> CpuTicks:
        shares.append(Throttle(tmp_path).share)
        if (now := next(ticks)) == 50:
            done.set()
        return CpuTicks(now, 0, now)

    monkeypatch.setattr(load, "PERIOD_SECONDS", 0.0)
    monkeypatch.setattr(load, "cpu_ticks", idle_cpu)
    with LoadController(tmp_path).adapting():
        done.wait()
    assert (shares[0], shares[50], Throttle(tmp_path).share) == (MIN_SHARE, 1.0, MIN_SHARE)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/stat")
def test_idle_cpu_ticks_are_less_than_total_ticks() -> None:
    idle, _, total = cpu_ticks()
    assert 0 <= idle < total
