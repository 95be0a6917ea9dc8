"""The few sentences that answer a run: its latency and throughput, and whether a write was lost."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from rayraft.bench.report.exports import Repeats
from rayraft.bench.report.metrics import Series, Unit
from rayraft.bench.report.results import Results
from rayraft.bench.section_keys import split_size
from rayraft.util.text import counted

PLACEHOLDER: Final = re.compile(r"{(.*?)}")
# Each entry lists alternatives. The first whose metrics were all measured is used.
HIGHLIGHT_TEMPLATES: Final[Sequence[Sequence[str]]] = (
    ("Median latency is {sequential.commit.p50} for a put and {sequential.read.p50} for a linearizable read.",
     "Median put latency is {breakdown.sequential.p50}."),
    ("Put throughput is {pipelined.rate} ops/s pipelined from one thread and {batched.rate} ops/s in batches.",
     "Pipelined puts from one thread reach {pipelined.rate} ops/s.",
     "Batched puts reach {batched.rate} ops/s."),
    ("Callers in separate processes reach {peers.processes.rayraft.rate} puts/s, compared with "
     "{peers.processes.etcd.rate} on etcd. Coroutines that share a handle reach {peers.callers.rayraft.rate}, compared "
     "with {peers.callers.etcd.rate}.",
     "Coroutines that share a handle reach {peers.callers.rayraft.rate} puts/s, compared with "
     "{peers.callers.etcd.rate} on etcd.",
     "Closed-loop coroutines reach {coroutines.rate} puts/s.",
     "Closed-loop threads reach {threads.rate} puts/s."),
    ("Median downtime after the leader is killed is {failover.downtime.p50}.",),
    ("Linearizable multi-key reads reach {reads.linearizable.batched} keys/s.",),
    ("Latency stays low up to {open-loop.knee} ops/s.",),
    ("Acquiring and releasing a lock takes {coordination.lock.p50}, and a change reaches its watcher in "
    "{coordination.change.p50}.",),
    ("A restarted node replays {recovery.replay} commands per second.",),
    ("A snapshot pauses commits for at most {snapshots.pause}.",),
    ("A put takes {links.links.one.p50} over links and {links.remote_calls_alone.one.p50} over Ray remote calls.",),
    ("Node memory grows by {memory.growth} in the second half of the run.",),
)  # fmt: skip


def highlights(figures: Mapping[str, Series], sections: Mapping[str, Results]) -> list[str]:
    """Return each section's main latency and throughput, unless the table of group sizes has them."""
    user_methods = {name for name, results in sections.items() if results.is_user_method}
    built_in = {name for name in figures if name.partition(".")[0] not in user_methods}
    sentences = []
    covered = set()
    for alternatives in HIGHLIGHT_TEMPLATES:
        template = next((text for text in alternatives if built_in.issuperset(PLACEHOLDER.findall(text))), "")
        sentences.append(PLACEHOLDER.sub(lambda found: _without_rate_unit(figures[found[1]]), template))
        covered |= {name.partition(".")[0] for name in PLACEHOLDER.findall(template)}
    for section, results in sections.items():
        if section in covered or split_size(section)[1] or "sizes" in results.details:
            continue
        prefix = f"{section}."
        own = {name.removeprefix(prefix): series for name, series in figures.items() if name.startswith(prefix)}
        parts = [f"{own[name]} {words}" for name, words in _main_metrics(section, results, own).items() if name in own]
        if parts:
            sentences.append(f"{section}: {'; '.join(parts)}.")
    return [*filter(None, sentences)]


def _without_rate_unit(series: Series) -> str:
    return str(series).replace("/s", "")  # the sentence names the unit


def _main_metrics(section: str, results: Results, own: Mapping[str, Series]) -> dict[str, str]:
    """Return the names of a section's main metrics, each with the words that follow its value."""
    if results.is_user_method:
        return {
            "alone.p50": "median latency with one caller",
            "callers.rate": f"with {counted(results.details['callers'], 'caller')} that each wait for a reply",
            "fixed.p50": "median latency",
            "fixed.rate": "in an open loop",
        }
    if section == "processes":
        return dict(map(_process_load, results.details.get("rows", ())))
    if section == "ycsb":
        return {f"{workload}.rate": f"for workload {workload}" for workload in results.details.get("rows", ())}
    if section == "sharding":
        return {name: f"puts on {name.partition('.')[0]} machines" for name in own if name.endswith(".puts")}
    latencies = [name for name in own if name.endswith("p50") and own[name].unit is Unit.SECONDS]
    rates = [name for name in own if name.endswith(("rate", "fill")) and own[name].unit is Unit.PER_SECOND]
    return {name: f"for {section}.{name}" for name in (*latencies[:1], *rates[:1])}


def _process_load(row: Any) -> tuple[str, str]:
    """Return the metric and the description of a row of the `processes` section."""
    if row.clients:
        return f"clients_{row.clients}.rate", f"from {counted(row.clients, 'client')} that each wait for a reply"
    return f"{row.processes}.rate", f"pipelined from {counted(row.processes, 'process')}"


def lost_writes(repeats: Repeats) -> Iterator[str]:
    """Yield what the sections found when they checked their data, and which of them made no such check."""
    outcomes: dict[str, set[bool | None]] = {}
    for repeat in repeats:
        for section, results in repeat.items():
            outcomes.setdefault(section, set()).add(results.intact)
    broken = [section for section, found in outcomes.items() if False in found]
    intact = [section for section, found in outcomes.items() if found == {True}]
    unchecked = [section for section in outcomes if section not in (*broken, *intact)]
    if broken:
        yield f"Acknowledged writes were LOST, or reads were stale, in {', '.join(broken)}."
    if intact:
        yield f"No acknowledged write was lost in {', '.join(intact)}: the data was read back and checked."
    if unchecked:
        yield f"Lost writes were not checked in {', '.join(unchecked)}."
