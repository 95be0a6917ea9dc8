"""The results of a benchmark run, for the CLI, notebooks and Python callers."""

import json
import platform
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from rayraft.bench.plan import Plan
from rayraft.bench.report.answer import answer_table, as_markdown, is_summarized
from rayraft.bench.report.compare import Comparison, compare
from rayraft.bench.report.exports import LOWER_BOUND_WARNING, write_csv, write_histogram_logs
from rayraft.bench.report.groups import GroupDescription, describe_conditions, distinct
from rayraft.bench.report.host import describe_ray_machines, host_warnings
from rayraft.bench.report.metrics import Series
from rayraft.bench.report.paths import disturbances
from rayraft.bench.report.results import TEXT_WIDTH, Results, as_text, merge_warnings, series_by_name
from rayraft.lab.environment import describe_environment
from rayraft.ray.machines.storage_checks import file_system
from rayraft.util.console import format_size, make_table, wrap_name
from rayraft.util.text import counted

JSON_FORMAT_VERSION: Final = 3  # `rayraft.bench.formats.bench_results` converts earlier ones
VERSION_KEYS: Final = ("rayraft", "ray", "rocksdict", "python", "etcd")
NUMBER_COLUMNS_WIDTH: Final = 48  # in the table of medians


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
        return cls({**describe_environment(), "hostname": platform.node()}, plan_settings_as_json(plan))

    # --- public API ---------------------------------------------------------------------------------------------------

    def rows(self) -> list[dict[str, Any]]:
        """Return one row per metric with its median over the repeats, suitable for ``pandas.DataFrame``.

        ``section`` and ``figure`` are the two parts of a metric's name, such as ``failover`` and ``downtime.p50``. A
        row has a ``warning`` if its group lost a node or changed its leader during the measurement, or if the
        value is only a lower bound.
        """
        return [
            {
                "section": name.partition(".")[0],
                "figure": name.partition(".")[2],
                "median": series.median,
                "min": min(series.values),
                "max": max(series.values),
                "unit": series.unit.value,
                "samples": sum(series.samples) or None,
                **self._warning_of(name, series),
            }
            for name, series in self.figures().items()
        ]

    def save(self, path: str | Path) -> None:
        """Write all metrics to a file, as `rayraft bench --json` does."""
        path = Path(path).expanduser()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(self.as_json(), indent=2, default=str) + "\n")

    def save_csv(self, path: str | Path) -> None:
        """Write every number in the tables to a CSV file, as `rayraft bench --csv` does."""
        write_csv(self.repeats, Path(path).expanduser())

    def save_histograms(self, directory: str | Path) -> None:
        """Write one HdrHistogram log per latency distribution, as `rayraft bench --hdr` does."""
        write_histogram_logs(self.repeats, Path(directory).expanduser())

    def compare(self, before: str | Path | Report) -> Comparison:
        """Compare with an earlier result or its file, and test each change for significance."""
        return compare(before.as_json() if isinstance(before, Report) else before, self.as_json())

    def print(self, console: Console, *, verbose: bool = True) -> None:
        """Print the main table and any warnings, then the details. Only ``verbose`` has what that table sums up."""
        answer = self.answer()
        if answer.rows:
            console.print(replace(answer, notes=()).table())
        for line in (*answer.notes, self.conditions):
            console.print(Text(line), soft_wrap=True)  # so that it can be pasted as one line
        for warning in self.warnings():
            console.print(Text(warning, "yellow"))
        console.print()
        if verbose:
            console.print(self.heading_table())
        for name, last in self.sections.items():
            if verbose or not is_summarized(name, last):
                console.print(self.results(name).table())
            if verbose:
                for line in dict.fromkeys(map(str, self.results(name).paths)):
                    console.print(Text(f"path: {line}", "dim"))
        if verbose and len(self.repeats) > 1:
            console.print(self.medians(console.width))

    def __repr__(self) -> str:
        return as_text(self.print)

    # --- internals ----------------------------------------------------------------------------------------------------

    def answer(self) -> Results:
        """Return the table that every output begins with."""
        return answer_table(self.repeats, self.settings["nodes"])

    @property
    def conditions(self) -> str:
        """One line with the hardware and the settings behind the `answer`."""
        host = self.surroundings
        names = [name for name, last in self.sections.items() if is_summarized(name, last) or last.is_user_method]
        parts = [*describe_conditions(distinct(map(self.groups, names or self.sections)))]
        if host.get("round_trip_ms"):
            parts.append(self._describe_network())
        repeats = f"medians of {len(self.repeats)} repeats" if len(self.repeats) > 1 else "one repeat"
        parts += [f"client with {counted(host['cores'], 'core')}", f"rayraft {host['rayraft']}", repeats]
        return "; ".join(filter(None, parts)) + "."

    def save_markdown(self, path: Path) -> None:
        path.write_text(as_markdown(self.answer(), [self.conditions, *self.warnings()]), encoding="utf-8")

    @property
    def sections(self) -> dict[str, Results]:
        """The results of each section, from the last repeat that ran it."""
        return {name: section for repeat in self.repeats for name, section in repeat.items()}

    def results(self, section: str) -> Results:
        """Return a section's results as medians over all repeats."""
        return Results.median(self._section_results_per_repeat(section))

    def _section_results_per_repeat(self, section: str) -> list[Results]:
        return [repeat[section] for repeat in self.repeats if section in repeat]

    def _warning_of(self, figure: str, series: Series) -> dict[str, str]:
        """Return the extra key of a figure that was a lower bound, or had a disturbed group, in any repeat."""
        repeats = self._section_results_per_repeat(figure.partition(".")[0])
        messages = disturbances(path for one in repeats for path in one.paths)
        if series.is_lower_bound:
            messages.append(LOWER_BOUND_WARNING)
        return {"warning": " ".join(messages)} if messages else {}

    def add(self, repeat: int, name: str, found: Results) -> None:
        if len(self.repeats) == repeat:
            self.repeats.append({})
        self.repeats[repeat][name] = found

    @property
    def broken(self) -> list[str]:
        """The sections where any repeat lost or corrupted an acknowledged write, or returned a stale read."""
        return [name for name in self.sections if any(one.is_broken for one in self._section_results_per_repeat(name))]

    @property
    def complaint(self) -> str:
        """The error message for a run that lost or corrupted a write, or returned a stale read."""
        return (
            f"acknowledged writes were lost or reads were stale in {', '.join(self.broken)}: this is a bug in rayraft"
        )

    def groups(self, section: str) -> list[GroupDescription]:
        """Return the groups that a section measured in any repeat, as their nodes described them."""
        return distinct(one.groups for one in self._section_results_per_repeat(section))

    def warnings(self) -> Iterator[str]:
        """Yield the reasons why the results may be unreliable."""
        if self.ended_early:
            yield f"The run ended early {self.ended_early}."
        if self.broken:
            yield f"{self.complaint.capitalize()}."
        yield from self.settings.get("option_warnings", ())
        yield from host_warnings(self.surroundings)
        for name in self.sections:
            repeats = [one.warnings for one in self._section_results_per_repeat(name)]
            yield from (f"{name}: {warning}" for warning in merge_warnings(repeats))

    def figures(self) -> dict[str, Series]:
        """Return all metrics, keyed by ``section.name``, with their values in each repeat."""
        return series_by_name(self.repeats)

    def as_json(self) -> dict[str, Any]:
        figures = {name: series.as_json() | self._warning_of(name, series) for name, series in self.figures().items()}
        repeats = [{name: section.as_json() for name, section in repeat.items()} for repeat in self.repeats]
        return {
            "format": JSON_FORMAT_VERSION,
            "surroundings": self.surroundings,
            "settings": self.settings,
            "ended_early": self.ended_early,
            "broken": self.broken,
            "groups": {name: [*map(asdict, self.groups(name))] for name in self.sections},
            "figures": figures,
            "repeats": repeats,
        }

    def heading(self) -> list[tuple[str, str]]:
        """Return the environment and the groups measured so far as (label, text) pairs."""
        host = self.surroundings
        cores, memory = counted(host["cores"], "core"), format_size(host["memory_bytes"])
        versions = ", ".join(f"{name} {host[name]}" for name in VERSION_KEYS if name in host)
        name = f"{host['hostname']}: " if "hostname" in host else ""
        priority = (
            f"{host['niceness']} for the systems that rayraft is compared with, and {host['RAY_worker_niceness']} for "
            "Ray's workers; a lower number (Unix niceness) gets the CPU first"
        )
        return [
            ("command", host["command"]),
            ("commit", host["commit"]),
            ("versions", versions),
            ("this machine", f"{name}{cores} ({host['processor']}), {memory}, {host['system']}"),
            *(("Ray machines", line) for line in describe_ray_machines(host)),
            *([("network", self._describe_network())] if host.get("round_trip_ms") else []),
            ("load average", f"{host['load_average']} before the run"),
            ("CPU priority", priority),
            *(("group", line) for line in self.describe_groups(str)),
            *(("nodes run", line) for line in self.describe_groups(lambda group: group.platform)),
        ]

    def heading_table(self) -> Table:
        output = make_table("rayraft bench", "", "")
        output.show_header = False
        output.columns[1].justify = "left"
        for row in self.heading():
            output.add_row(*map(escape, row))
        return output

    def describe_groups(self, describe: Callable[[GroupDescription], str]) -> list[str]:
        """Return one line per distinct description. It names its sections unless it applies to all of them."""
        sections: dict[str, dict[str, None]] = {}
        for name in self.sections:
            for line in filter(None, map(describe, self.groups(name))):
                sections.setdefault(line, {})[name] = None
        return [
            line if len(names) == len(self.sections) else f"{line} (in {', '.join(names)})"
            for line, names in sections.items()
        ]

    def _describe_network(self) -> str:
        measured = ", ".join(f"{ms:.2f} ms to machine {to}" for to, ms in self.surroundings["round_trip_ms"].items())
        return f"the machines are emulated, and share one host's cores; measured round trip from machine 1: {measured}"

    def medians(self, width: int = TEXT_WIDTH) -> Table:
        """Return a table of all metrics with their medians and ranges, for a console with ``width`` columns."""
        output = make_table(f"Medians of {len(self.repeats)} repeats", "", "median", "min", "max", "samples")
        output.columns[0].no_wrap = True
        for name, series in self.figures().items():
            ends = (series.unit.display(end(series.values)) for end in (min, max))
            label = wrap_name(name, width - NUMBER_COLUMNS_WIDTH)
            output.add_row(escape(label), series.formatted_median, *ends, series.sample_note.removeprefix("n="))
        return output


def plan_settings_as_json(plan: Plan) -> dict[str, Any]:
    settings = asdict(replace(plan, shared=None, workload_configs=()))
    del settings["workload_configs"]
    del settings["shared"]
    disks = settings.pop("disks")
    directory = plan.disks.data_dir or Path(tempfile.gettempdir())
    return {
        **settings,
        "workloads": [str(one) if isinstance(one, Path) else one.name for one in plan.workloads],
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
