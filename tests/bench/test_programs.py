"""The loads of Ray programs. `test_quick.py` runs their sections on a cluster."""

from __future__ import annotations

import math
import subprocess
import sys
from unittest.mock import Mock

import pytest

from rayraft.bench import sync_delay
from rayraft.bench.harness.table import Figures, paired_results
from rayraft.bench.load.caller_processes import Caller
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.run import run_load
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import PUT_ONLY_WORKLOAD
from rayraft.bench.plan import Plan
from rayraft.bench.report.metrics import count_metric, rate_metric
from rayraft.bench.selection import check_plan
from rayraft.errors import BadConfiguration
from tests.bench.support import Store, named

# A sync of a file in memory never blocks by itself.
COUNT_BLOCKED_CALLS = """
import os, resource
file = os.memfd_create("file")
for call in (os.fstat, os.fsync, os.fdatasync):
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    for _ in range(20):
        call(file)
    print(resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before > 10)
"""


def rounds(*rates: float) -> list[Figures]:
    return [{"puts": rate_metric("rate", rate), "failed": count_metric(1, "errors")} for rate in rates]


def test_ratio_to_etcd_is_the_median_over_the_rounds_that_measured_both() -> None:
    both = {"rayraft": rounds(10, 20, 90, math.nan), "etcd": rounds(5, 40, 30, 1)}
    assert named(paired_results("", both, [], True))["of_etcd.rate"] == 2


def test_rayraft_is_reported_without_etcd_and_its_errors_add_up() -> None:
    assert named(paired_results("", {"rayraft": rounds(1, 2, 9)}, [], True)) == {"rayraft.rate": 2, "rayraft.errors": 3}


@pytest.mark.parametrize("section", ["workers", "handles", "slow_disk"])
def test_every_writer_needs_a_record(section: str) -> None:
    with pytest.raises(BadConfiguration, match="writers need at least"):
        check_plan(Plan(records=7, in_flight=1), [section])


def test_each_writer_uses_its_own_handle() -> None:
    shared, separate = Mock(), [Mock(), Mock()]
    load = Load(PUT_ONLY_WORKLOAD, 8, ClientStyle.CLOSED, 2, operations=6)
    run_load(shared, load, WriteVerifier(16), writer_handles=separate)
    assert [handle.put.call_count for handle in (shared, *separate)] == [0, 3, 3]


def test_caller_detects_a_stale_read() -> None:
    store = Store()
    caller = Caller(Mock(wraps=store, get=Mock(return_value=None)), range(1, 2), 16, 0)
    caller.preload()
    assert caller.verify().intact
    caller.run(0, reads=True)
    assert not caller.verify().intact


@pytest.mark.long
def test_only_syncs_are_delayed_and_the_helper_exits() -> None:
    if reason := sync_delay.why_unavailable():
        pytest.skip(reason)
    command = [*sync_delay.command_prefix(0.01), sys.executable, "-c", COUNT_BLOCKED_CALLS]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        process.wait()
        assert process.communicate(timeout=60) == ("False\nTrue\nTrue\n", "")  # the helper holds stderr open
