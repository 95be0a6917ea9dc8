"""The results of a benchmark run, for the CLI, notebooks and Python callers."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rayraft.console import format_size, make_table, wrap_name
from rayraft.lab.bench.aliases import section_label
from rayraft.lab.bench.plan import DEFAULT_PUT_VALUE_BYTES, Plan
from rayraft.lab.bench.report.compare import Comparison, compare
from rayraft.lab.bench.report.exports import write_csv, write_histogram_logs
from rayraft.lab.bench.report.metrics import Series, describe_environment
from rayraft.lab.bench.report.results import TEXT_WIDTH, Results, as_text
from rayraft.ray.ground import file_system

JSON_FORMAT_VERSION: Final = 2  # JSON format version
VERSION_KEYS: Final = ("rayraft", "ray", "rocksdict", "python", "etcd")
NUMBER_COLUMNS_WIDTH: Final = 48  # in the table of medians
CPU_STEAL_WARNING_THRESHOLD: Final = 0.05  # fraction of total CPU time


@dataclass(slots=True, repr=False)
class Report:
    """All results of one run. Times are in seconds and sizes in bytes. Printing it shows the tables."""

    surroundings: dict[str, Any]
    settings: dict[str, Any]
    repeats: list[dict[str, Results]] = field(default_factory=list)
    ended_early: str = ""  # the section and the reason; empty if the run completed

    @classmethod
    def of(cls, plan: Plan) -> Report:
        """Return an empty report for a run that starts now."""
        return cls(describe_environment(), plan_settings_as_json(plan))

    # --- public API ---------------------------------------------------------------------------------------------------

    def rows(self) -> list[dict[str, Any]]:
        """Return one row per metric with its median over the repeats, suitable for ``pandas.DataFrame``."""
        return [
            {
                "section": name.partition(".")[0],
                "figure": name.partition(".")[2],
                "median": series.median,
                "min": min(series.values),
                "max": max(series.values),
                "unit": series.unit.value,
                "samples": sum(series.samples) or None,
            }
            for name, series in self.figures().items()
        ]

    def save(self, path: str | Path) -> None:
        """Write all metrics to a file, as `rayraft bench --json` does."""
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(json.dumps(self.as_json(), indent=2, default=str) + "\n")

    def save_csv(self, path: str | Path) -> None:
        """Write every number in the tables to a CSV file, as `rayraft bench --csv` does."""
        write_csv(self.repeats, Path(path))

    def save_histograms(self, directory: str | Path) -> None:
        """Write one HdrHistogram log per latency distribution, as `rayraft bench --hdr` does."""
        write_histogram_logs(self.repeats, Path(directory))

    def compare(self, before: str | Path | Report) -> Comparison:
        """Compare with an earlier result or its file, and test each change for significance."""
        return compare(before.as_json() if isinstance(before, Report) else before, self.as_json())

    def print(self, console: Console) -> None:
        for warning in self.warnings():
            console.print(f"[yellow]{escape(warning)}[/]", highlight=False)
        for name in self.sections:
            console.print(self.results(name).table())

    def __repr__(self) -> str:
        return as_text(self.print)

    # --- internals ----------------------------------------------------------------------------------------------------

    @property
    def sections(self) -> dict[str, Results]:
        """The results of each section, from the last repeat that ran it."""
        return {name: section for repeat in self.repeats for name, section in repeat.items()}

    def results(self, section: str) -> Results:
        """Return a section's results as medians over all repeats."""
        return Results.median(self._section_results_per_repeat(section))

    def _section_results_per_repeat(self, section: str) -> list[Results]:
        return [repeat[section] for repeat in self.repeats if section in repeat]

    def add(self, repeat: int, name: str, found: Results) -> None:
        if len(self.repeats) == repeat:
            self.repeats.append({})
        self.repeats[repeat][name] = found

    @property
    def broken(self) -> list[str]:
        """The sections where any repeat lost or corrupted an acknowledged write, or returned a stale read."""
        return [name for name in self.sections if not all(one.intact for one in self._section_results_per_repeat(name))]

    @property
    def complaint(self) -> str:
        """The error message for a run that lost or corrupted a write, or returned a stale read."""
        return (
            f"acknowledged writes were lost or reads were stale in {', '.join(map(section_label, self.broken))}: "
            "this is a bug in rayraft"
        )

    @property
    def steal_warning(self) -> str:
        """A warning if the hypervisor took much of the CPU time (steal time), otherwise an empty string."""
        steal = self.surroundings.get("steal", 0.0)
        text = f"CPU steal on this virtual machine was {steal:.0%}, so latencies are inflated."
        return text if steal > CPU_STEAL_WARNING_THRESHOLD else ""

    def warnings(self) -> Iterator[str]:
        """Yield the reasons why the results may be unreliable."""
        if self.ended_early:
            yield f"The run ended early {self.ended_early}."
        if self.broken:
            yield f"{self.complaint.capitalize()}."
        if not self.surroundings.get("was_idle", True):
            yield "This machine was busy when the run started, so the results are unreliable."
        if self.steal_warning:
            yield self.steal_warning
        if self.settings["file_system"] == "tmpfs":
            yield "The data is on tmpfs, where fsync costs nothing. Use --data-dir to choose a disk."
        for name in self.sections:
            repeats = [one.warnings for one in self._section_results_per_repeat(name)]
            yield from (f"{section_label(name)}: {warning}" for warning in max(repeats, key=len))

    def figures(self) -> dict[str, Series]:
        """Return all metrics, keyed by ``section.name``, with their values in each repeat."""
        series: dict[str, Series] = {}
        for repeat in self.repeats:
            for section, results in repeat.items():
                for figure in results.figures():
                    name = f"{section}.{figure.name}"
                    series.setdefault(name, Series(figure.unit, figure.more_is_better, [])).values.append(figure.value)
                    if figure.samples is not None:
                        series[name].samples.append(figure.samples)
        return series

    def as_json(self) -> dict[str, Any]:
        figures = {
            name: {**asdict(series), "median": series.median, "min": min(series.values), "max": max(series.values)}
            for name, series in self.figures().items()
        }
        repeats = [{name: section.as_json() for name, section in repeat.items()} for repeat in self.repeats]
        return {
            "format": JSON_FORMAT_VERSION,
            "surroundings": self.surroundings,
            "settings": self.settings,
            "ended_early": self.ended_early,
            "broken": self.broken,
            "figures": figures,
            "repeats": repeats,
        }

    @property
    def about(self) -> str:
        """A one-sentence description of the setup."""
        count = len(self.repeats)
        repeats = f"medians of {count} repeats" if count > 1 else "one repeat"
        size = self.settings["value_size"] or DEFAULT_PUT_VALUE_BYTES
        etcd = f"; etcd {self.surroundings['etcd']}" if "etcd" in self.surroundings else ""
        setup = f"{dict(self.heading())['group']}; {size}-byte values; {self.surroundings['cores']} cores"
        return f"{setup}{etcd}; {repeats}."

    def heading(self) -> list[tuple[str, str]]:
        """Return the environment and the main settings as (label, text) pairs."""
        host, settings = self.surroundings, self.settings
        memory = format_size(host["memory_bytes"])
        chosen = settings["settings"]
        durable = "fsync on a majority before every reply" if chosen["fsync"] else "fsync OFF"
        if not chosen["links"]:
            durable += ", Ray remote calls only"
        sizes = ", ".join(map(str, settings.get("node_counts") or [settings["nodes"]]))
        shared = " on one machine" * (len(host.get("machines", ())) == 1)
        versions = ", ".join(f"{name} {host[name]}" for name in VERSION_KEYS if name in host)
        return [
            ("command", host["command"]),
            ("commit", host["commit"]),
            ("versions", versions),
            ("machine", f"{host['cores']} cores ({host['processor']}), {memory}, {host['system']}"),
            *([("Ray machines", "; ".join(others))] if len(others := host.get("machines", [])) > 1 else []),
            *([("network", self._describe_network())] if host.get("round_trip_ms") else []),
            ("load average", f"{host['load_average']} before the run"),
            ("group", f"{sizes} nodes{shared}, {durable}, {settings['file_system']}"),
            ("niceness", f"{host['niceness']} for nodes (by default), baselines and peers"),
            ("Ray workers", f"niceness {host['RAY_worker_niceness']}"),
        ]

    def _describe_network(self) -> str:
        measured = ", ".join(f"{ms:.2f} ms to machine {to}" for to, ms in self.surroundings["round_trip_ms"].items())
        return f"measured round trip from machine 1: {measured}"

    def medians(self, width: int = TEXT_WIDTH) -> Table:
        """Return a table of all metrics with their medians and ranges, for a console with ``width`` columns."""
        output = make_table(f"Medians of {len(self.repeats)} repeats", "", "median", "min", "max", "samples")
        output.columns[0].no_wrap = True
        for name, series in self.figures().items():
            ends = (series.unit.display(end(series.values)) for end in (min, max))
            label, count = wrap_name(name, width - NUMBER_COLUMNS_WIDTH), series.sample_note.removeprefix("n=")
            output.add_row(label, series.formatted_median, *ends, count)
        return output


def plan_settings_as_json(plan: Plan) -> dict[str, Any]:
    settings = asdict(replace(plan, shared=None))
    del settings["shared"]
    disks = settings.pop("disks")
    directory = plan.disks.data_dir or Path(tempfile.gettempdir())
    return {
        **settings,
        "workloads": [str(one) if isinstance(one, Path) else one.name for one in plan.workloads],
        "peers_alone": True,  # kept for JSON compatibility
        "data_dir": disks["data_dir"],
        "file_system": file_system(directory.resolve())[0],
    }


def without_options(command: Iterable[str], *options: str) -> list[str]:
    """Return the command-line arguments without the given options and their values."""
    remaining, words = [], iter(command)
    for word in words:
        if word in options:
            next(words, None)
        elif word.partition("=")[0] not in options:
            remaining.append(word)
    return remaining
