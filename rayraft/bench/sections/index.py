"""The sections by name. `rayraft bench --help` shows the first line of each function's docstring."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.bench.sections.archive.section import archive
from rayraft.bench.sections.breakdown import anatomy
from rayraft.bench.sections.coordination import coordination
from rayraft.bench.sections.curve import curve
from rayraft.bench.sections.disk.section import disk
from rayraft.bench.sections.failures import kills, recovery, snapshots
from rayraft.bench.sections.gateway import gateway
from rayraft.bench.sections.imports import imports
from rayraft.bench.sections.latency import offered, reads, sequential
from rayraft.bench.sections.locality import locality
from rayraft.bench.sections.memory import idle, memory, writes
from rayraft.bench.sections.network import network
from rayraft.bench.sections.peer_comparison import peers
from rayraft.bench.sections.processes import processes
from rayraft.bench.sections.programs.growth import growth
from rayraft.bench.sections.programs.handles import handles
from rayraft.bench.sections.programs.large_calls import large_calls
from rayraft.bench.sections.programs.slow_disk import slow_disk
from rayraft.bench.sections.programs.workers import workers
from rayraft.bench.sections.sharding import reshard, shards
from rayraft.bench.sections.steady_state import steady_state
from rayraft.bench.sections.throughput import callers, coroutines, links, nodes, packed, single, sizes
from rayraft.bench.sections.tls import tls
from rayraft.bench.sections.workflows import workflows
from rayraft.bench.sections.workloads import workload

SectionFunction: TypeAlias = Callable[[Plan, ProgressDisplay], Results]

SECTIONS_BY_TOPIC: Final[dict[str, tuple[SectionFunction, ...]]] = {
    "Latency": (sequential, reads, offered, anatomy),
    "Throughput": (single, packed, callers, coroutines, processes, sizes, workload),
    "Scaling": (curve, nodes, shards, reshard),
    "Comparisons with etcd": (peers, steady_state, network, locality, gateway, disk),
    "Loads of Ray programs": (workers, handles, slow_disk, large_calls, growth),
    "Failures and recovery": (kills, recovery, snapshots, archive),
    "Coordination": (coordination, workflows),
    "Overhead": (links, tls, memory, writes, idle, imports),
}
SECTIONS: Final = {measure.__name__: measure for topic in SECTIONS_BY_TOPIC.values() for measure in topic}
