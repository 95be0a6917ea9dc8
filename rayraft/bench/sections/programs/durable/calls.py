"""Create durable actors for the benchmark, and time calls of any actor."""

from typing import Any

import ray

from rayraft.bench.harness.table import Figures, latency_figures
from rayraft.bench.load.loops import CallStats
from rayraft.durable_actors.decorator import durable
from rayraft.lab.stats import clock

PLAIN_ACTOR = "plain actor"


def durable_subclass(cls: type, store: str, size: float, save_every: float | None = None) -> type:
    decorate = durable(store=store, key=f"{cls.__name__}-{size}", save_every=save_every)
    return decorate(type(cls.__name__, (cls,), {}))


def time_call(method: Any, *arguments: Any) -> float:
    began = clock()
    ray.get(method.remote(*arguments))
    return clock() - began


def time_calls(method: Any, seconds: float) -> list[float]:
    """Make blocking calls, at least one, and return their latencies."""
    deadline = clock() + seconds
    latencies = [time_call(method)]
    while clock() < deadline:
        latencies.append(time_call(method))
    return latencies


def median_figure(latencies: list[float], label: str, name: str) -> Figures:
    calls = CallStats.from_latencies(latencies, sum(latencies), {})
    return {label: latency_figures(calls, name=name + ".{}")["p50"]}
