"""How the cost of a workflow grows with its size: the rows of the `workflows` section that have no peer."""

import math
import secrets
import time
from contextlib import suppress
from statistics import median
from typing import Final

from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import count_metric, duration_metric, latency_ratio
from rayraft.bench.report.results import Row
from rayraft.bench.session import call_on_node_host, node_reports
from rayraft.client.handle import Handle
from rayraft.lab.cpu import process_cpu_seconds
from rayraft.lab.stats import clock
from rayraft.workflows.flow import Flow
from rayraft.workflows.flows import Flows
from rayraft.workflows.steps import step, wait
from rayraft.workflows.waits import receive

GROWTH: Final = 10  # the ratio between the two sizes of each measurement
AGENT_ROUNDS: Final = 3
MESSAGE_CHARACTERS: Final = 200
POLL_SECONDS: Final = 0.1


class ConversationEnded(Exception):
    """Fails the run, so that its history is kept for a replay."""


@step
def reply(messages: list[dict[str, str]]) -> str:
    return str(len(messages)).ljust(MESSAGE_CHARACTERS)


def agent(steps: int) -> None:
    messages: list[dict[str, str]] = []
    for _ in range(steps):
        messages.append({"role": "assistant", "content": reply(messages)})
    raise ConversationEnded


def _time_agent(coord: Handle, steps: int) -> tuple[float, float]:
    """Return this process's CPU time for an agent loop, and the duration of its replay."""
    name, began = f"agent/{secrets.token_hex(8)}", time.process_time()
    with suppress(ConversationEnded):
        Flow(coord, name, agent, steps).result()
    cpu_seconds, began = time.process_time() - began, clock()
    with suppress(ConversationEnded):
        Flow(coord, name, agent, steps).result()
    return cpu_seconds, clock() - began


def waiting_child() -> None:
    receive()


def waiting_parent(coord: Handle, name: str, count: int) -> None:
    wait([Flow(coord, f"{name}/{number}", waiting_child).start() for number in range(count)])


def _time_cancellation(coord: Handle, count: int) -> tuple[float, int]:
    """Return the leader's CPU time until a parent and its suspended children have cleaned up, and the elections."""
    name = f"family/{secrets.token_hex(8)}"
    parent = Flow(coord, name, waiting_parent, coord, name, count).start()
    while parent.status()["steps"] < count or Flows(coord).counts(f"{name}/") != {"resting": count}:
        time.sleep(POLL_SECONDS)

    def term() -> int:
        return max(report.replica.term for report in node_reports(coord) if report.replica is not None)

    leader, _ = coord.cluster.leader_report()
    first_term, began = term(), call_on_node_host(leader, process_cpu_seconds, leader.pid)
    parent.cancel()
    while parent.status()["cleaning_up"]:
        time.sleep(POLL_SECONDS)
    return call_on_node_host(leader, process_cpu_seconds, leader.pid) - began, term() - first_term


def measure_scaling(coord: Handle, runs: int, column: str, stage: ProgressDisplay) -> list[Row]:
    """Measure agent loops of up to twice ``runs`` steps, and the cancellation of at least that many children."""
    steps, children = max(1, 2 * runs // GROWTH), 2 * runs
    rounds = [
        (_time_agent(coord, steps)[0], *_time_agent(coord, GROWTH * steps))
        for _ in stage.track("Agent loops", range(AGENT_ROUNDS))
    ]
    sizes = stage.track("Cancelling children", [children, GROWTH * children])
    return scaling_rows(steps, rounds, children, [_time_cancellation(coord, count) for count in sizes], column)


def scaling_rows(
    steps: int,
    rounds: list[tuple[float, float, float]],
    children: int,
    cancellations: list[tuple[float, int]],
    column: str,
) -> list[Row]:
    """Return the rows for the measurements at ``steps`` and ``children``, and at `GROWTH` times as many."""
    (small, small_elections), (large, large_elections) = cancellations
    loop, family = f"agent loop of {GROWTH * steps:,} steps", f"cancelling {GROWTH * children:,} children"
    metrics = {
        f"{loop}: CPU / {steps:,} steps": latency_ratio("agent.growth", median(b / a for a, b, _ in rounds)),
        f"{loop}: replay": duration_metric("agent.replay", median(replay for *_, replay in rounds)),
        f"{family}: leader CPU / {children:,}": latency_ratio("cancel.growth", large / small if small else math.nan),
        f"{family}: elections": count_metric(small_elections + large_elections, "cancel.elections"),
    }
    return [Row(title, {column: metric}) for title, metric in metrics.items()]
