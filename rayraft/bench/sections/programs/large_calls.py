"""The `large-calls` section: pushing and pulling an array, compared with the disk and with a plain actor."""

import importlib.util
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import ray

from rayraft.bench.harness.runner import alternate
from rayraft.bench.load.baselines import BASELINE_FOOTNOTE, start_baseline_actor
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import count_metric, latency_ratio, median_metric, median_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.programs.classes import ParameterServer
from rayraft.lab.stats import clock
from rayraft.ray.process.priority import NICENESS, set_niceness

CALL_TIMEOUT_SECONDS: Final = 300.0
ENCODING_ALLOWANCE_BYTES: Final = 4096  # what a call adds to its array


def large_calls(plan: Plan, stage: ProgressDisplay) -> Results:
    """Pushing and pulling a 44 MB array."""
    if importlib.util.find_spec("numpy") is None:
        return Results("Large calls", [], ["not measured: NumPy is not installed (pip install numpy)"])
    import numpy as np

    # Random integers are incompressible, and their sums are exact.
    update = np.random.default_rng(abs(plan.seed)).integers(1 << 32, size=round(plan.array_mb * 1e6 / 4), dtype="u4")
    notes, client, pushes, intact = [], plan.settings.client, 0, True
    if (limit := update.nbytes + ENCODING_ALLOWANCE_BYTES) > client.max_call_bytes:
        plan = plan.with_settings(client=replace(client, max_call_bytes=limit))
        notes.append(f"max_call_bytes was raised from {client.max_call_bytes:,} to {limit:,}")
    with (
        plan.start_group(stage, ParameterServer, timeout=CALL_TIMEOUT_SECONDS) as server,
        plan.disks.directory() as directory,
        start_baseline_actor(ParameterServer) as actor,
    ):
        ray.get(actor.__ray_call__.remote(lambda _: set_niceness(NICENESS)))
        ray.get(actor.push.remote(update))
        calls: dict[str, Callable[[], Any]] = {
            "push": partial(server.push, update),
            "disk": partial(_write_copies, plan, directory, update.data),
            "pull": server.pull,
            "actor": lambda: ray.get(actor.pull.remote()).copy(),  # Ray's array is read-only, unlike rayraft's
        }

        def measure(name: str, _: int = 0) -> float:
            nonlocal pushes, intact
            began = clock()
            reply = calls[name]()
            took = clock() - began
            pushes += name == "push"
            if name == "pull":
                intact &= np.array_equal(reply, update * pushes)
            return took

        term, warm = server.cluster.leader_report()[1].term, clock() + plan.warmup
        while not pushes or clock() < warm:  # the first push allocates the state
            for name in calls:
                measure(name)
        times = alternate(stage, "Pushes and pulls", calls, plan.pushes, measure)
        new_terms = server.cluster.leader_report()[1].term - term
    results = large_call_results(plan, times, new_terms)
    return replace(results, notes=[*results.notes, *notes], intact=intact)


def _write_copies(plan: Plan, directory: Path, data: memoryview) -> None:
    for node in range(plan.nodes):
        with open(directory / f"copy-{node}", "wb") as file:
            file.write(data)
            file.flush()
            if plan.settings.fsync:
                os.fsync(file.fileno())


def large_call_results(plan: Plan, times: Mapping[str, Sequence[float]], new_terms: int) -> Results:
    rows = []
    for call, baseline in (("push", "disk"), ("pull", "actor")):
        cells = {
            "rayraft": median_metric(f"{call}.p50", times[call]),
            "baseline": median_metric(f"{baseline}.p50", times[baseline]),
            "rayraft / baseline": latency_ratio(f"{call}_of_{baseline}", median_ratio(times[call], times[baseline])),
        }
        rows.append(Row(f"{call} p50", cells))
    rows.append(Row("new terms", {"rayraft": count_metric(new_terms, "new_terms")}))
    notes = [
        BASELINE_FOOTNOTE,
        f"push baseline: writing{' and syncing' * plan.settings.fsync} the array once per node, on this machine",
        "pull baseline: fetching it from a plain Ray actor at a node's priority, and copying it",
    ]
    return Results(f"Large calls: an array of {plan.array_mb:g} MB", rows, notes, details={"rounds": times})
