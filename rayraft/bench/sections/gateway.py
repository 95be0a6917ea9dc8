"""The `gateway` section: puts from outside the Ray cluster, beside Ray Client and etcd with TLS."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Final

from rich.markup import escape

from rayraft.bench.peers import outside
from rayraft.bench.peers.outside import GATEWAY, IN_CLUSTER, RAY_CLIENT
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE, NotInstalled
from rayraft.bench.peers.systems import LoadShape, preload_etcd, start_etcd
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Metric, count_metric, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.peer_comparison import (
    SystemResult,
    run_contest,
)

TITLE: Final = "Clients outside the cluster"
SEQUENTIAL, BATCHED = "sequential", "batched"
METRIC_NAMES: Final = {IN_CLUSTER: "inside", GATEWAY: "gateway", RAY_CLIENT: "ray_client", "etcd": "etcd"}
FOOTNOTES: Final = (
    "gateway, etcd: TLS from the client to the server. Ray Client: no TLS. Each has its own client process",
    "percentiles cover all samples of all rounds; ops/s and its ratio are medians over the rounds",
)


def gateway(plan: Plan, stage: ProgressDisplay) -> Results:
    """Puts through a gateway with TLS, compared with Ray Client and etcd.

    The group has three nodes and fsync, regardless of the plan. The servers and their clients run on loopback.
    """
    if not shutil.which("openssl"):
        return Results(TITLE, [], ["not measured: install openssl, which creates the certificate"])
    plan = replace(plan, nodes=PEER_CLUSTER_SIZE).with_settings(fsync=True)
    left_out: dict[str, str] = {}
    with plan.preloaded_group(stage) as target, plan.disks.directory() as directory, contextlib.ExitStack() as stack:
        group, certificate = target.handle.cluster.name, outside.loopback_certificate(directory)
        systems = [outside.in_cluster(target.handle)]
        for name, start in {
            GATEWAY: outside.start_gateway(directory / "gateway", group, certificate),
            RAY_CLIENT: outside.start_ray_client(directory / "ray-client", group),
            "etcd": start_etcd(plan.etcd, directory / "etcd", (), certificate=certificate),
        }.items():
            try:
                system = stack.enter_context(stage.enter_with_progress(f"Starting {name}", start))
                if name == "etcd":
                    preload_etcd(system, plan, target.records)
                systems.append(system)
            except NotInstalled as why:
                if name == GATEWAY:
                    raise
                left_out[name] = str(why)
                stage.print_line(escape(f"Skipping {name}: {why}"))
        size = plan.put_many_size
        batches = LoadShape(plan.in_flight, size if size > 1 else plan.adjust("batch", 2, "a batch needs two puts"))
        measured = []
        for contest, shape, entrants in ((SEQUENTIAL, LoadShape(1), systems), (BATCHED, batches, systems[:2])):
            shapes = {system.name: shape for system in entrants}
            measured += run_contest(plan, stage, contest, systems, shapes, plan.record_count)
    results = gateway_results(plan.put_value_bytes, measured, left_out)
    results.details["versions"] = {system.name: system.version for system in systems}
    results.details["commands"] = [line for system in systems for line in system.command_lines]
    return results


def gateway_results(value_size: int, measured: Sequence[SystemResult], left_out: Mapping[str, str]) -> Results:
    """Return each system's figures, and the gateway's ratios to them. ``left_out`` says why a system was skipped."""
    rows = []
    for scenario in SEQUENTIAL, BATCHED:
        systems = {result.system: result for result in measured if result.contest == scenario}
        ours = systems[GATEWAY]
        rows.append(Row(f"{scenario} puts" + f" ({ours.shape})" * (scenario == BATCHED)))
        for system, result in systems.items():
            name = f"{scenario}.{METRIC_NAMES[system]}"
            cells: dict[str, Metric | str] = {"ops/s": rate_metric(f"{name}.rate", median(result.rates))}
            cells |= result.latency.compact_cells(name)
            rows.append(Row(f"  {system}", cells | ({"failed": count_metric(result.errors)} if result.errors else {})))
        rows += [
            Row(f"  gateway / {system}", ours.ratios_to(result, f"{scenario}.of_{METRIC_NAMES[system]}"))
            for system, result in systems.items()
            if result is not ours
        ]
    notes = [*FOOTNOTES, *(f"{system} was not measured: {why}" for system, why in left_out.items())]
    title = f"{TITLE}: {value_size}-byte values, three members, in alternating rounds"
    return Results(title, rows, notes, details={"value_size": value_size, "entrants": measured, "left_out": left_out})
