"""The `tls` section: the cost of encrypted links.

``RAY_USE_TLS`` applies to a whole Ray cluster and its clients, so each side of the comparison runs in its own process,
with its own local Ray cluster.
"""

import contextlib
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from statistics import median
from typing import Final, TypeVar

import ray
from rich.console import Console

from rayraft.bench.group_watch import record_description
from rayraft.bench.harness.runner import alternate
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.loops import measure_interleaved
from rayraft.bench.load.run import run_load
from rayraft.bench.observe import describe_group
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.groups import GroupDescription
from rayraft.bench.report.metrics import Latency, latency_ratio, median_ratio, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.bench.scratch import scratch_directory
from rayraft.bench.session import bench_session, node_reports
from rayraft.errors import RayraftError
from rayraft.gateway.certificates import missing_tls_extra
from rayraft.lab.chaos.testbed.certificates import create_certificate, tls_environment
from rayraft.ray.admin.deadlines import poll

T = TypeVar("T")
TITLE: Final = "TLS links compared with plain links"
SIDES: Final = {"plain": "plain links", "tls": "TLS links"}  # metric prefix: display name
LATENCY_ROUNDS: Final = 20
MIN_THROUGHPUT_ROUNDS: Final = 4
LINK_TIMEOUT_SECONDS: Final = 30.0


def tls(plan: Plan, stage: ProgressDisplay) -> Results:
    """Puts over TLS links compared with plain links, on two local Ray clusters."""
    if reason := missing_tls_extra():
        return Results(TITLE, [], [f"not measured: {reason}"])
    plan.shut_down_shared_group()
    plan = replace(plan, shared=None)
    rounds = max(MIN_THROUGHPUT_ROUNDS, round(plan.seconds))
    with scratch_directory() as directory, contextlib.ExitStack() as stack:
        certificate, key = create_certificate(directory, "localhost", address=ray.util.get_node_ip_address())
        environments = {"plain": {"RAY_USE_TLS": "0"}, "tls": tls_environment(certificate, key, certificate)}
        drivers = {
            side: stack.enter_context(stage.enter_with_progress(f"Starting Ray with {name}", _driver(plan, variables)))
            for (side, name), variables in zip(SIDES.items(), environments.values(), strict=True)
        }

        def measure(
            title: str, count: int, work: Callable[[GroupUnderTest, Plan], T], plan: Plan
        ) -> dict[str, list[T]]:
            return alternate(stage, title, SIDES, count, lambda side, _: _ask(drivers[side], work, plan), swap=True)

        latencies = measure("Sequential puts", LATENCY_ROUNDS, _put_latency, plan)
        rates = measure("Batched puts", rounds, _batched_rate, replace(plan, seconds=plan.seconds / rounds))
        intact = all(_ask(driver, _is_intact, plan) for driver in drivers.values())
    return replace(tls_results(plan.put_value_bytes, latencies, rates), intact=intact)


def tls_results(
    value_size: int, latencies: Mapping[str, Sequence[Latency]], rates: Mapping[str, Sequence[float]]
) -> Results:
    """Build the table from each side's rounds."""
    rows = [
        Row(
            name,
            {
                **Latency.pooled(latencies[side]).compact_cells(side, "put "),
                "batched ops/s": rate_metric(f"{side}.rate", median(rates[side])),
            },
        )
        for side, name in SIDES.items()
    ]
    p50s = {side: [latency.p50 for latency in each] for side, each in latencies.items()}
    ratios = {
        "put p50": latency_ratio("of_plain.p50", median_ratio(p50s["tls"], p50s["plain"])),
        "batched ops/s": throughput_ratio("of_plain.rate", median_ratio(rates["tls"], rates["plain"])),
    }
    notes = ["Each side has its own Ray cluster on this machine. Ratios are the medians of the per-round ratios."]
    details = {"value_size": value_size, "p50": p50s, "rates": rates}
    return Results(f"{TITLE}, {value_size}-byte puts", [*rows, Row("TLS / plain", ratios)], notes, details=details)


@contextlib.contextmanager
def _driver(plan: Plan, variables: Mapping[str, str]) -> Iterator[Connection]:
    """Start a process that runs `serve`, and wait until its group is ready. It exits when the connection closes."""
    near, far = multiprocessing.Pipe()
    command = [sys.executable, "-c", f"from {__name__} import serve; serve({far.fileno()})"]
    with far:
        process = subprocess.Popen(command, env={**os.environ, **variables}, pass_fds=[far.fileno()])
    with process, near:
        near.send(plan)
        _ask(near, _warm_up, plan)
        record_description(_ask(near, _describe, plan))
        yield near


def _ask[T](driver: Connection, measure: Callable[[GroupUnderTest, Plan], T], plan: Plan) -> T:
    try:
        driver.send((measure, plan))
        result: T = driver.recv()
    except EOFError, OSError:
        raise RayraftError("a driver process of the tls section has exited: see its output above") from None
    return result


# --- in the driver processes ------------------------------------------------------------------------------------------


def serve(descriptor: int) -> None:
    """Start Ray and a group, and run the measurements that arrive on ``descriptor``."""
    os.set_inheritable(descriptor, False)  # the parent must notice if this process dies
    stage = ProgressDisplay(Console(quiet=True))
    with Connection(descriptor) as parent, contextlib.suppress(EOFError):
        plan: Plan = parent.recv()
        with bench_session("local", stage), plan.preloaded_group(stage) as target:
            while True:
                measure, plan = parent.recv()
                parent.send(measure(target, plan))


def _warm_up(target: GroupUnderTest, plan: Plan) -> None:
    for _attempt in poll(LINK_TIMEOUT_SECONDS):  # on a busy machine, a short warm-up can end before the handshake
        _batched_rate(target, replace(plan, seconds=max(plan.warmup, min(1.0, plan.seconds))))
        if any(report.callers for report in node_reports(target.handle)):
            return
    raise RayraftError("the group has no links, so there is nothing to compare: see the nodes' logs")


def _describe(target: GroupUnderTest, plan: Plan) -> GroupDescription | None:
    return describe_group(target.handle, target.records, plan.put_value_bytes)


def _put_latency(target: GroupUnderTest, plan: Plan) -> Latency:
    put = partial(target.handle.put, "sequential", bytes(plan.put_value_bytes))
    return measure_interleaved([put], max(2, plan.sequential // LATENCY_ROUNDS), blocks=1)[0]


def _batched_rate(target: GroupUnderTest, plan: Plan) -> float:
    load = target.put_only_load(ClientStyle.BATCHED, plan.in_flight, plan.batch, seconds=plan.seconds)
    return run_load(target.handle, load, target.verifier).rate


def _is_intact(target: GroupUnderTest, _: Plan) -> bool:
    return target.verify().intact
