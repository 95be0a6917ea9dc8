"""The results of a run, as the command line, a notebook and a program read them."""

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

from rayraft.console import format_size, table
from rayraft.lab.bench.compare import Comparison, compare
from rayraft.lab.bench.figures import Series, surroundings
from rayraft.lab.bench.plan import PUT_BYTES, Plan
from rayraft.lab.bench.results import Results, as_text
from rayraft.ray.ground import file_system

FORMAT: Final = 2  # version of the JSON
MUCH_STEAL: Final = 0.05  # of the processors' time


@dataclass(slots=True, repr=False)
class Report:
    """All results of one run. Times are in seconds, sizes in bytes. Printed, it shows the tables."""

    surroundings: dict[str, Any]
    settings: dict[str, Any]
    repeats: list[dict[str, Results]] = field(default_factory=list)
    ended_early: str = ""  # empty, or in which section and why

    @classmethod
    def of(cls, plan: Plan) -> Report:
        """Return the report of a run that begins now."""
        return cls(surroundings(), settings_of(plan))

    # --- for users ----------------------------------------------------------------------------------------------------

    def rows(self) -> list[dict[str, Any]]:
        """Return one row for each figure, such as ``pandas.DataFrame`` takes, with its median over the repeats."""
        return [
            {
                "section": name.partition(".")[0],
                "figure": name.partition(".")[2],
                "median": series.median,
                "min": min(series.values),
                "max": max(series.values),
                "unit": series.unit.value,
            }
            for name, series in self.figures().items()
        ]

    def save(self, path: str | Path) -> None:
        """Write all figures to a file, as `rayraft bench --json` does."""
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(json.dumps(self.as_json(), indent=2, default=str) + "\n")

    def compare(self, before: str | Path | Report) -> Comparison:
        """Return what has changed since an earlier result or its file, and whether it is more than chance."""
        return compare(before.as_json() if isinstance(before, Report) else before, self.as_json())

    def print(self, console: Console) -> None:
        for warning in self.warnings():
            console.print(f"[yellow]{escape(warning)}[/]", highlight=False)
        for name in self.sections:
            console.print(self.results(name).table())

    def __repr__(self) -> str:
        return as_text(self.print)

    # --- what it is made of -------------------------------------------------------------------------------------------

    @property
    def sections(self) -> dict[str, Results]:
        """Each section, from the last repeat that has it."""
        return {name: section for repeat in self.repeats for name, section in repeat.items()}

    def results(self, section: str) -> Results:
        """Return the results of a section: the medians of all repeats."""
        return Results.median(self._repeats_of(section))

    def _repeats_of(self, section: str) -> list[Results]:
        return [repeat[section] for repeat in self.repeats if section in repeat]

    def add(self, repeat: int, name: str, found: Results) -> None:
        if len(self.repeats) == repeat:
            self.repeats.append({})
        self.repeats[repeat][name] = found

    @property
    def broken(self) -> list[str]:
        """The sections in which an acknowledged write was lost or damaged, or a read was stale, in any repeat."""
        return [name for name in self.sections if not all(one.intact for one in self._repeats_of(name))]

    @property
    def complaint(self) -> str:
        """What to tell the user if anything is broken."""
        return f"acknowledged writes were lost or read too old, in {', '.join(self.broken)}: this is a bug in rayraft"

    @property
    def steal_warning(self) -> str:
        """What to tell the user if a virtual machine had to wait much for its processors; else nothing."""
        steal = self.surroundings.get("steal", 0.0)
        text = (
            f"This virtual machine waited for its processors {steal:.0%} of the time (steal): latencies are too high."
        )
        return text if steal > MUCH_STEAL else ""

    def warnings(self) -> Iterator[str]:
        """Yield why the figures may not be what they seem."""
        if self.ended_early:
            yield f"The run ended early, {self.ended_early}."
        if self.broken:
            yield f"{self.complaint.capitalize()}."
        if self.surroundings["load_average"] > self.surroundings["cores"] / 2:
            yield "Something else used this machine when the run began, so the figures are not reliable."
        if self.steal_warning:
            yield self.steal_warning
        if self.settings["file_system"] == "tmpfs":
            yield "The data is in memory (tmpfs), where a sync costs nothing: choose a disk with --data-dir."

    def figures(self) -> dict[str, Series]:
        """Return every figure by ``section.name``, with its value in each repeat."""
        found: dict[str, Series] = {}
        for repeat in self.repeats:
            for section, results in repeat.items():
                for figure in results.figures():
                    name = f"{section}.{figure.name}"
                    found.setdefault(name, Series(figure.unit, figure.more_is_better, [])).values.append(figure.value)
        return found

    def as_json(self) -> dict[str, Any]:
        figures = {
            name: {**asdict(series), "median": series.median, "min": min(series.values), "max": max(series.values)}
            for name, series in self.figures().items()
        }
        repeats = [{name: section.as_json() for name, section in repeat.items()} for repeat in self.repeats]
        return {
            "format": FORMAT,
            "surroundings": self.surroundings,
            "settings": self.settings,
            "ended_early": self.ended_early,
            "broken": self.broken,
            "figures": figures,
            "repeats": repeats,
        }

    @property
    def about(self) -> str:
        """What was measured, in a sentence."""
        count = len(self.repeats)
        repeats = f"{count} repeats: each figure is their median" if count > 1 else "one repeat"
        size = self.settings["value_size"] or PUT_BYTES
        return (
            f"{dict(self.heading())['group']}; values of {size} bytes; {self.surroundings['cores']} cores; {repeats}."
        )

    def heading(self) -> list[tuple[str, str]]:
        """Return what every figure depends on, as names and lines of text."""
        host, settings = self.surroundings, self.settings
        memory = format_size(host["memory_bytes"])
        chosen = settings["settings"]
        durable = "synced to disk by a majority before every answer" if chosen["fsync"] else "fsync OFF"
        if not chosen["links"]:
            durable += ", Ray's remote calls only"
        versions = ", ".join(f"{name} {host[name]}" for name in ("rayraft", "ray", "rocksdict", "python"))
        return [
            ("command", host["command"]),
            ("commit", host["commit"]),
            ("versions", versions),
            ("machine", f"{host['cores']} cores ({host['processor']}), {memory}, {host['system']}"),
            *([("Ray's machines", "; ".join(others))] if len(others := host.get("machines", [])) > 1 else []),
            ("load average", f"{host['load_average']} before the run"),
            ("group", f"{settings['nodes']} nodes, {durable}, {settings['file_system']}"),
            ("niceness", f"{host['niceness']} for nodes (by default), floors and peers"),
            ("Ray's workers", f"niceness {host['RAY_worker_niceness']}"),
        ]

    def medians(self) -> Table:
        """Return a table of all figures with their medians and ranges."""
        found = table(f"Medians of {len(self.repeats)} repeats", "", "median", "min", "max")
        for name, series in self.figures().items():
            found.add_row(name, series.shown, *(series.unit.show(end(series.values)) for end in (min, max)))
        return found


def settings_of(plan: Plan) -> dict[str, Any]:
    found = asdict(replace(plan, shared=None))
    del found["shared"]
    disks = found.pop("disks")
    directory = plan.disks.data_dir or Path(tempfile.gettempdir())
    return {
        **found,
        "workloads": [workload.name for workload in plan.workloads],
        "peers_alone": True,  # a name that the JSON has promised
        "data_dir": disks["data_dir"],
        "file_system": file_system(directory.resolve())[0],
    }


def without_options(command: Iterable[str], *options: str) -> list[str]:
    """Return the words of a command line without these options and their values."""
    remaining, words = [], iter(command)
    for word in words:
        if word in options:
            next(words, None)
        elif word.partition("=")[0] not in options:
            remaining.append(word)
    return remaining
