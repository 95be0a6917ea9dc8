"""The clock for leases works in a Python that was built with old system headers, and is not redirected."""

import runpy
import sys
import time

import pytest

from rayraft.util import uptime


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this clock")
def test_uptime_reads_the_boot_clock_if_python_lacks_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    boot_clock = time.CLOCK_BOOTTIME
    monkeypatch.delattr(time, "CLOCK_BOOTTIME")
    assert runpy.run_path(uptime.__file__)["uptime"].args == (boot_clock,)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this clock")
def test_uptime_does_not_use_the_function_that_a_node_redirects() -> None:
    assert uptime.uptime.func is not time.clock_gettime
    assert time.clock_gettime(time.CLOCK_BOOTTIME) <= uptime.uptime() <= time.clock_gettime(time.CLOCK_BOOTTIME)
