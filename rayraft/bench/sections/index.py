"""All sections, with the options that each one applies."""

from typing import Final

from rayraft.bench.harness.section import Section, SectionFunction
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE
from rayraft.bench.sections.archive.section import archive
from rayraft.bench.sections.breakdown import breakdown
from rayraft.bench.sections.coordination import coordination
from rayraft.bench.sections.curve import curve
from rayraft.bench.sections.disk.section import disk
from rayraft.bench.sections.failures import failover, recovery, snapshots
from rayraft.bench.sections.gateway import gateway
from rayraft.bench.sections.imports import imports
from rayraft.bench.sections.latency import open_loop, reads, sequential
from rayraft.bench.sections.locality import locality
from rayraft.bench.sections.memory import idle, memory, write_amplification
from rayraft.bench.sections.network import network
from rayraft.bench.sections.peer_comparison import peers
from rayraft.bench.sections.processes import processes
from rayraft.bench.sections.programs.durable.section import durable
from rayraft.bench.sections.programs.growth import growth
from rayraft.bench.sections.programs.handles import handles
from rayraft.bench.sections.programs.large_calls import large_calls
from rayraft.bench.sections.programs.queue import queue
from rayraft.bench.sections.programs.slow_disk import SLOW_DISK_WRITERS, slow_disk
from rayraft.bench.sections.programs.workers import workers
from rayraft.bench.sections.sharding import reshard, sharding
from rayraft.bench.sections.steady_state import steady_state
from rayraft.bench.sections.throughput import batched, coroutines, group_size, links, pipelined, threads, value_size
from rayraft.bench.sections.tls import tls
from rayraft.bench.sections.user_methods import method_section
from rayraft.bench.sections.workflows import workflows
from rayraft.bench.sections.workloads import ycsb

USER_METHODS: Final = "user methods"  # stands for the benchmark of any method of the user's object

_GROUP: Final = "nodes fsync links data_dir keep"
_STORE: Final = f"{_GROUP} records value_size seed"
_TIMED: Final = f"{_STORE} seconds warmup"
_LIKE_PEERS: Final = {"nodes": PEER_CLUSTER_SIZE, "fsync": True}

SECTIONS_BY_TOPIC: Final[dict[str, tuple[Section, ...]]] = {
    "Latency": (
        Section(sequential, f"{_TIMED} commands", overridden_by={"seconds": "commands"}),
        Section(reads, f"{_TIMED} commands outstanding batch in_flight"),
        Section(open_loop, f"{_TIMED} rate offered outstanding", overridden_by={"offered": "rate"}),
        Section(breakdown, f"{_TIMED} commands callers etcd", writers=lambda plan: plan.callers),
    ),
    "Throughput": (
        Section(pipelined, f"{_TIMED} outstanding"),
        Section(batched, f"{_TIMED} batch in_flight"),
        Section(
            threads,
            f"{_TIMED} callers clients",
            overridden_by={"callers": "clients"},
            writers=lambda plan: plan.threads,
        ),
        Section(coroutines, f"{_TIMED} callers", writers=lambda plan: plan.callers),
        Section(processes, f"{_TIMED} processes outstanding"),
        Section(value_size, f"{_GROUP} records seed seconds warmup value_sizes batch in_flight"),
        Section(ycsb, f"{_TIMED} workload properties clients outstanding rate", overridden_by={"clients": "rate"}),
    ),
    "Scaling": (
        Section(curve, f"{_TIMED} rate etcd outstanding"),
        Section(group_size, f"{_TIMED} group_sizes batch in_flight", overridden_by={"nodes": "group_sizes"}),
        Section(sharding, f"{_TIMED} shards"),
        Section(reshard, f"{_TIMED} shards snapshot_keys"),
    ),
    "Comparisons with etcd": (
        Section(
            peers,
            f"{_TIMED} etcd callers caller_processes outstanding batch in_flight",
            fixed=_LIKE_PEERS,
            writers=lambda plan: plan.callers,
            records=lambda plan: plan.peer_record_count,
        ),
        Section(
            steady_state,
            f"{_TIMED} etcd caller_processes disk_references",
            fixed={"fsync": True},
            writers=lambda plan: plan.caller_processes,
        ),
        Section(network, f"{_TIMED} etcd batch in_flight", fixed=_LIKE_PEERS),
        Section(locality, f"{_TIMED} etcd", fixed=_LIKE_PEERS),
        Section(gateway, f"{_TIMED} etcd batch in_flight", fixed=_LIKE_PEERS),
        Section(
            disk,
            f"{_GROUP} seed seconds commands etcd disk_gb disk_references disk_minutes",
            needs_linux=True,
            kills_nodes=True,
        ),
    ),
    "Loads of Ray programs": (
        Section(workers, f"{_TIMED} etcd caller_processes", writers=lambda plan: plan.caller_processes),
        Section(handles, f"{_TIMED} etcd callers", writers=lambda plan: plan.callers),
        Section(slow_disk, f"{_TIMED} etcd sync_delay_ms", writers=lambda _: SLOW_DISK_WRITERS),
        Section(large_calls, f"{_GROUP} seed warmup array_mb pushes"),
        Section(growth, f"{_GROUP} warmup growth_records"),
        Section(queue, f"{_GROUP} seconds warmup"),
        Section(durable, f"{_GROUP} seconds warmup state_mb"),
    ),
    "Failures and recovery": (
        Section(failover, f"{_STORE} kills", kills_nodes=True),
        Section(recovery, f"{_STORE} recovery_commands batch in_flight", kills_nodes=True),
        Section(snapshots, f"{_GROUP} value_size seed seconds snapshot_keys"),
        Section(archive, f"{_TIMED} archive archive_gb archive_records commands batch in_flight", kills_nodes=True),
    ),
    "Coordination": (
        Section(coordination, f"{_GROUP} value_size seconds commands kills"),
        Section(workflows, f"{_GROUP} commands runs", fixed=_LIKE_PEERS),
    ),
    "Overhead": (
        Section(links, f"{_TIMED} callers", fixed={"links": None}),
        Section(tls, f"{_TIMED} commands batch in_flight", fixed={"links": True}, is_local=True),
        Section(memory, f"{_STORE} memory_commands batch in_flight", needs_linux=True),
        Section(write_amplification, f"{_TIMED} outstanding batch in_flight", needs_linux=True),
        Section(idle, f"{_GROUP} seconds shards", needs_linux=True),
        Section(imports, _GROUP),
    ),
}
CATALOG: Final = {section.key: section for topic in SECTIONS_BY_TOPIC.values() for section in topic}
SECTIONS: Final[dict[str, SectionFunction]] = {key: section.measure for key, section in CATALOG.items()}
# This record only declares options. `method_section` builds the function that measures each method.
CATALOG[USER_METHODS] = Section(method_section, "seconds warmup rate callers seed", overridden_by={"callers": "rate"})


def sections_using(option: str) -> tuple[str, ...]:
    """Return the built-in sections that apply an option."""
    return tuple(key for key, section in CATALOG.items() if option in section.options and key != USER_METHODS)
