"""The comparison with other systems: its scenarios, its results and its processes."""

import contextlib
import io
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import ray
from rich.console import Console

from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.processes import PeerCluster
from rayraft.bench.peers.systems import Systems, etcd_leader, move_etcd_leader
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.quick import quick_plan
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.sections.peer_comparison import peer_results, scenarios
from rayraft.bench.suite import expand_sizes
from rayraft.ray.settings import Settings
from tests.bench.support import peer_shapes, text


def test_quick_benchmark_includes_every_comparison_scenario_that_has_a_target() -> None:
    many = ["batches of 120", "best batch", "pipelined 1000", "best pipelined", "callers", "threads"]
    assert [*peer_shapes(quick_plan(Plan()))] == ["sequential", *many, "sequential reads"]


class Status(BaseHTTPRequestHandler):
    """Three members, known by their ports, of which `leads` leads."""

    leads = 0

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/v3/maintenance/transfer-leadership":
            Status.leads = int(request["targetID"])
        own = self.server.server_address[1]
        status = {"header": {"member_id": str(own)}, "leader": str(self.leads)}
        body = json.dumps(status).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


def test_etcd_leader_is_found_from_the_status_of_the_members_and_can_be_moved() -> None:
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Status)) for _ in range(3)]
        for server in servers:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)
        ports = [server.server_address[1] for server in servers]
        endpoints = [f"http://127.0.0.1:{port}" for port in ports]
        Status.leads = ports[1]
        assert etcd_leader(endpoints) == endpoints[1]
        move_etcd_leader(endpoints, None, "127.0.0.1")
        assert etcd_leader(endpoints) == endpoints[0]
        Status.leads = 0
        with pytest.raises(ValueError, match="no leader"):
            etcd_leader(endpoints)


def test_only_the_concurrent_callers_scenario_uses_coroutines_even_at_equal_concurrency() -> None:
    shapes = {name: shapes["rayraft"] for name, shapes in peer_shapes(Plan(callers=1000, outstanding=1000)).items()}
    assert shapes["callers"].use_coroutines
    assert not shapes["pipelined 1000"].use_coroutines
    assert not shapes["best pipelined"].use_coroutines
    assert str(shapes["callers"]) == str(shapes["pipelined 1000"])


def test_system_with_zero_throughput_is_shown_with_errors_and_no_ratio() -> None:
    """etcd refuses requests above 1.5 MiB, so its rate is 0, and the report must not divide by it."""
    never = Latency(0, 0.0, *[float("nan")] * 4)
    rounds = {
        ("batches of 120", "rayraft"): [CallStats(9e4, never, {})],
        ("batches of 120", "etcd"): [CallStats(0.0, never, {"failed": 17_160})],
    }
    found = peer_results(16_384, scenarios(Plan()), rounds, Systems())
    assert {"batches_of_120.etcd.rate"} <= {figure.name for figure in found.figures()}
    assert not [figure.name for figure in found.figures() if "rayraft_ratio" in figure.name or "best_of" in figure.name]
    assert "17,160" in text(found.table())


def test_missing_comparison_system_is_reported_with_an_install_hint() -> None:
    why = "PySyncObj is not installed (pip install rayraft[peers])"
    assert "rayraft[peers]" in text(peer_results(256, [], {}, Systems([], {"PySyncObj": why})).table())


def test_comparison_always_runs_rayraft_with_three_nodes_and_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    class Seen(Exception):
        pass

    def shared_group(plan: Plan, *_: object, **__: object) -> None:
        raise Seen(plan.nodes, plan.settings.fsync)

    monkeypatch.setattr(Plan, "shared_group", shared_group)
    with pytest.raises(Seen) as seen:
        expand_sizes(Plan(), SECTIONS)["peers"](
            Plan(nodes=1, settings=Settings(fsync=False)), ProgressDisplay(Console(file=io.StringIO()))
        )
    assert seen.value.args == (3, True)


def test_peer_cluster_runs_locally_if_there_are_no_other_machines(ray_cluster: None, tmp_path: Path) -> None:
    echo = "import sys; [print(line, end='', flush=True) for line in sys.stdin]"
    with contextlib.closing(PeerCluster([], tmp_path / "members")) as found:
        assert len({address for two in found.addresses(2) for address in two}) == 6
        found.start([[sys.executable, "-c", echo]] * 3)
        for number, member in enumerate(found.actors):
            assert ray.get(member.ask.remote({"do": number})) == {"do": number}
    assert not [*tmp_path.iterdir()]
