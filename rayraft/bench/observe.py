"""Ask the nodes of each measured group what they are. Reports describe groups from these answers, not from options."""

import contextlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any, Final
from urllib.parse import urlsplit

import ray

from rayraft.bench.report.groups import GroupDescription
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.ray.admin.actors import gather
from rayraft.ray.admin.group import newest_leader
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT, machines_of
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.spec import NodeReport, NodeSpec
from rayraft.util.text import counted

REPLY_TIMEOUT_SECONDS: Final = 10.0

type Reports = Mapping[int, NodeReport | Exception]
type ReportsByShard = Mapping[int, Reports]

log = logging.getLogger("rayraft")


def name_machines() -> dict[str, str]:
    """Return the CPUs of each machine in the Ray cluster, by the name that `CallPath` uses and its hostname."""
    if not ray.is_initialized():
        return {}
    nodes = ray.nodes()
    cpus = {node["NodeID"]: node["Resources"].get("CPU", 0) for node in nodes}
    machines = {}
    with contextlib.suppress(BadConfiguration):  # two machines have one name, which starting a group reports
        for machine in machines_of(nodes, UNCONSTRAINED_PLACEMENT.label):
            name = machine.name if machine.host == machine.name else f"{machine.name} ({machine.host})"
            machines[name] = counted(round(sum(cpus[node] for node in machine.ray_nodes)), "CPU")
    return machines


def look_at(handle: Any) -> ReportsByShard:
    """Return the reports of the nodes, or nothing if they cannot be asked, which never fails a benchmark."""
    try:
        status = handle.cluster.status(REPLY_TIMEOUT_SECONDS)
        shards = status if any(isinstance(each, Mapping) for each in status.values()) else {0: status}
        is_known = any(isinstance(each, NodeReport) for reports in shards.values() for each in reports.values())
        return shards if is_known else {}
    except Exception as error:
        log.debug("the benchmark cannot look at a group: %r", error)
        return {}


def describe_group(handle: Any, records: int | None = None, value_bytes: int | None = None) -> GroupDescription | None:
    """Ask the nodes behind a handle. Return None if they cannot say, which never fails a benchmark."""
    try:
        status = handle.cluster.status(REPLY_TIMEOUT_SECONDS)
        is_sharded = any(isinstance(each, Mapping) for each in status.values())
        shards = status if is_sharded else {0: status}
        return summarize(shards, _ask_processes(handle.cluster, shards, is_sharded), records, value_bytes)
    except Exception as error:
        log.debug("the benchmark cannot describe a group: %r", error)
        return None


def summarize(
    shards: ReportsByShard,
    process_facts: list[dict[str, Any]],
    records: int | None = None,
    value_bytes: int | None = None,
) -> GroupDescription | None:
    """Combine the nodes' answers. Return None if the members of a shard are not known."""
    facts, members = [*process_facts], []
    machines, hosts = dict[object, list[str]](), set[str]()
    for number, answers in sorted(shards.items()):
        reports = {node: each for node, each in answers.items() if isinstance(each, NodeReport)}
        replicas = [each.replica for each in reports.values() if each.replica]
        newest = newest_leader(answers) or max(replicas, key=lambda replica: replica.commit, default=None)
        if newest is None:
            return None
        members.append(newest.configuration)
        facts.append({"archive": any(replica.archive is not None for replica in replicas)})
        facts += [
            {"archive_scheme": urlsplit(archive.url).scheme or "file", "archive_interval_s": archive.interval}
            for replica in replicas
            if (archive := replica.archive)
        ]
        for node in newest.configuration.members():
            if report := reports.get(node):
                name = f"{number}/{node}" if len(shards) > 1 else str(node)
                machines.setdefault(report.home.value or report.host, []).append(name)
                hosts.add(report.host)
                facts.append({"niceness": report.niceness})
                if report.machine and node not in newest.configuration.witnesses:
                    facts.append({"class": report.machine, "class_version": report.version})
    names = sorted({name for each in facts for name in each})
    total, voters = sum(len(each.members()) for each in members), sum(len(each.all_voters()) for each in members)
    return GroupDescription(
        shards=len(shards),
        voters=voters,
        witnesses=sum(len(each.witnesses) for each in members),
        learners=total - voters,
        machines=[*machines.values()],
        hostnames=len(hosts),
        unresponsive=total - sum(map(len, machines.values())),
        nodes={name: sorted({each[name] for each in facts if name in each}, key=str) for name in names},
        records=records,
        value_bytes=value_bytes,
    )


def _ask_processes(cluster: Any, shards: ReportsByShard, is_sharded: bool) -> list[dict[str, Any]]:
    """Return the facts that a `NodeReport` lacks, from each running node. A gateway offers none of them."""
    try:
        groups = cluster.groups if is_sharded else {0: cluster}
        running = [
            (groups[number].actor(node), report.directory)
            for number, reports in shards.items()
            for node, report in reports.items()
            if isinstance(report, NodeReport) and report.replica
        ]
    except AttributeError, KeyError, RayraftError:
        return []
    probe = _new_probe()
    # The nodes of a sharded object are child processes of one actor per machine.
    actors = [(node.host if isinstance(node, HostedNode) else node, directory) for node, directory in running]
    return [
        *map(_spec_facts, _replies([node.spec.remote() for node, _ in running])),
        *({"links": offer is not None} for offer in _replies([node.offer_link.remote() for node, _ in running])),
        *_replies([actor.__ray_call__.remote(probe, directory) for actor, directory in actors]),
    ]


def _replies(calls: list[Any]) -> list[Any]:
    replies = gather(dict(enumerate(calls)), REPLY_TIMEOUT_SECONDS).values()
    return [reply for reply in replies if not isinstance(reply, Exception)]


def _spec_facts(spec: NodeSpec) -> dict[str, Any]:
    tuning = asdict(spec.config)
    tuning |= tuning.pop("raft")
    del tuning["node_id"]
    return {"fsync": spec.fsync, **tuning}


def _new_probe() -> Callable[[Any, str], dict[str, Any]]:
    """Return a function to run in an actor. A nested function is pickled by value, so it imports no benchmark code."""

    def probe(_: Any, directory: str) -> dict[str, Any]:
        import os
        import platform
        from importlib.metadata import version
        from pathlib import Path

        import ray

        from rayraft.versions import __version__

        tls = os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true")
        facts: dict[str, Any] = {"tls": tls, "ray": ray.__version__, "python": platform.python_version()}
        # Each of these may be unavailable in another environment or operating system.
        with contextlib.suppress(Exception):
            facts |= {"rayraft": __version__, "rocksdict": version("rocksdict")}
        with contextlib.suppress(Exception):
            from rayraft.ray.machines.storage_checks import file_system

            if (kind := file_system(Path(directory).resolve())[0]) != "unknown":
                facts["file_system"] = kind
        with contextlib.suppress(Exception):
            facts["memory_bytes"] = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
            facts["cores"] = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
            lines = Path("/proc/cpuinfo").read_text().splitlines()
            facts["processor"] = next(line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
        with contextlib.suppress(Exception):
            root, limits = Path("/sys/fs/cgroup"), []
            for line in Path("/proc/self/cgroup").read_text().splitlines():
                _, controllers, path = line.split(":", 2)
                own = root / controllers / path.lstrip("/")
                for each in (own, *own.parents):  # cgroup v2 has one file, and v1 has two
                    files = [each / name for name in ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")]
                    words = [word for file in files if file.exists() for word in file.read_text().split()]
                    if words and words[0].isdecimal():
                        limits.append(int(words[0]) / int(words[1]))
            if limits:
                facts["cpu_limit"] = min(limits)
        return facts

    return probe
