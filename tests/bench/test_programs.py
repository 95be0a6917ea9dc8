"""The loads of Ray programs. `test_quick.py` runs their sections on a cluster."""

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
from rayraft.bench.peers import stores
from rayraft.bench.peers.stores import ValkeyClient, start_valkey
from rayraft.bench.plan import Plan
from rayraft.bench.report.metrics import count_metric, rate_metric
from rayraft.bench.sections.programs.classes import Dictionary, UnmarkedDictionary
from rayraft.bench.sections.programs.workers import workers
from rayraft.bench.selection import check_plan
from rayraft.errors import BadConfiguration
from rayraft.machine.objects import ObjectMachine
from tests.bench.fake_cluster import FakeCluster
from tests.bench.support import Store, named, quiet_stage

# A sync of a file in memory never blocks by itself.
COUNT_BLOCKED_CALLS = """
import os, resource
from rayraft.util.linux import memfd_create
file = memfd_create("file")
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


@pytest.mark.parametrize("section", ["workers", "handles", "slow-disk"])
def test_every_writer_needs_a_record(section: str) -> None:
    with pytest.raises(BadConfiguration, match="writers need at least"):
        check_plan(Plan(records=7, in_flight=1), [section])


def test_workers_compares_with_every_peer_and_with_state_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster(monkeypatch)
    results = workers(Plan(seconds=6), quiet_stage())
    figures = "put.rate", "get.rate", "mixed.rate", "put_alone.p50", "get_alone.p50"
    ratios = {
        f"of_{peer}.{figure}" for peer in ("etcd", "valkey", "actor", "own_class", "unmarked") for figure in figures
    }
    assert ratios | {"disk.of_memory.put.rate"} <= named(results).keys()
    assert cluster.loads[-8:] == [("callers", 6, False)] * 8  # a warm-up and three long rounds for each class
    assert {load[1].as_workers for load in cluster.loads if load[0] == "etcd" and not load[1].fill} == {True}


def test_workers_uses_lease_reads_only_for_their_own_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster(monkeypatch)
    results = workers(Plan(seconds=3), quiet_stage())
    assert {"rayraft.lease_get.rate", "rayraft.lease_get_alone.p50"} <= named(results).keys()
    first = cluster.loads.index(("read mode", "lease"))
    following = cluster.loads[first + 1 : first + 4]
    assert following == [("callers", 1, True), ("callers", 0.3, True), ("read mode", "linearizable")]


@pytest.mark.parametrize(("server", "reason"), [(None, "not on the PATH"), ("valkey-server", "rayraft[peers]")])
def test_workers_skips_valkey_without_its_server_or_client(
    server: str | None, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeCluster(monkeypatch)
    monkeypatch.setattr(stores, "start_valkey", start_valkey)
    monkeypatch.setattr(stores, "shutil", Mock(which=lambda _: server))
    monkeypatch.setitem(sys.modules, "hiredis", None)
    results = workers(Plan(seconds=1), quiet_stage())
    [note] = [note for note in results.notes if note.startswith("Valkey was not measured")]
    assert reason in note
    assert {"of_actor.put.rate", "of_valkey.put.rate"} & named(results).keys() == {"of_actor.put.rate"}


def test_valkey_write_waits_for_its_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ValkeyClient, "send", send := Mock())
    ValkeyClient("", "", replicas=2).put("key", b"value")
    send.assert_called_once_with(("SET", "key", b"value"), ("WAIT", 2, 0))


def test_each_writer_uses_its_own_handle() -> None:
    shared, separate = Mock(), [Mock(), Mock()]
    load = Load(PUT_ONLY_WORKLOAD, 8, ClientStyle.CLOSED, 2, operations=6)
    run_load(shared, load, WriteVerifier(16), writer_handles=separate)
    assert [handle.put.call_count for handle in (shared, *separate)] == [0, 3, 3]


def test_caller_mixes_gets_and_puts_in_the_given_share() -> None:
    store = Mock(wraps=Store(), put=Mock(), get=Mock(return_value=None))
    caller = Caller(store, range(1, 2), 16, 0)
    for _ in range(400):
        caller.run(0, reads=0.25)
    assert store.get.call_count + store.put.call_count == 400
    assert 70 < store.get.call_count < 130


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


@pytest.mark.parametrize(("cls", "is_command"), [(UnmarkedDictionary, True), (Dictionary, False)])
def test_only_the_unmarked_class_reads_through_the_log(cls: type, is_command: bool) -> None:
    methods = ObjectMachine(cls).methods
    assert (methods["put"], methods["get"]) == (True, is_command)
