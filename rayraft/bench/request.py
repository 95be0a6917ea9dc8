"""Parse the options of a benchmark run. The command line and `rayraft.benchmark` both come through here."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from rayraft.bench.emulated import check_placement
from rayraft.bench.harness.section import SectionFunction
from rayraft.bench.plan import PLAN_FIELDS_BY_OPTION, Plan, unknown_option_error
from rayraft.bench.quick import QUICK_SECTIONS, SIZES_PER_KEY, quick_options, quick_plan
from rayraft.bench.report.exports import require_hdrhistogram
from rayraft.bench.report.html_report import write_report
from rayraft.bench.report.report import Report
from rayraft.bench.sections.index import SECTIONS, USER_METHODS
from rayraft.bench.sections.user_methods import method_section
from rayraft.bench.selection import check_plan, check_sections, default_sections, ignored_option_warnings
from rayraft.errors import BadConfiguration
from rayraft.lab.output import prepare_output_directory
from rayraft.ray.session import is_connected


@dataclass(frozen=True, slots=True)
class Outputs:
    """The files that a run writes."""

    json: Path | None = None
    csv: Path | None = None
    html: Path | None = None  # a directory
    hdr: Path | None = None  # a directory

    def check(self) -> None:
        """Raise BadConfiguration if the results cannot be written, before spending minutes on the benchmark."""
        if self.html is not None and find_spec("matplotlib") is None:
            raise BadConfiguration("--html needs matplotlib for its plots: pip install 'rayraft[plot]', or use --json")
        if self.hdr is not None:
            require_hdrhistogram()
        if self.json and self.csv and self.json.resolve() == self.csv.resolve():
            raise BadConfiguration(f"--json and --csv both name {self.json}: give each its own file")
        for file in filter(None, (self.json, self.csv)):
            if file.is_dir():
                raise BadConfiguration(f"cannot write the report to {file}: it is a directory, so give a file name")
        for directory in filter(
            None, (self.json and self.json.parent, self.csv and self.csv.parent, self.html, self.hdr)
        ):
            prepare_output_directory(directory)

    def write(self, report: Report, announce: Callable[[str], None] = lambda line: None) -> None:
        """Write the report, even a partial one, since the run may have taken a long time."""
        if not report.repeats:
            return
        for label, path, save in (
            ("Metrics", self.json, report.save),
            ("CSV", self.csv, report.save_csv),
            ("Histograms", self.hdr, report.save_histograms),
        ):
            if path is not None:
                save(path)
                announce(f"{label}: {path}")
        if self.html is not None:
            announce(f"Report: {write_report(report, self.html)}")


OUTPUT_OPTIONS: Final = tuple(each.name for each in fields(Outputs))
PLAN_OPTIONS: Final = (*PLAN_FIELDS_BY_OPTION, "data_dir", "keep", "fsync", "links")
RUN_OPTIONS: Final = ("only", "memory", "repeats", "address", "machines", "cores", "arguments", *OUTPUT_OPTIONS)
SWITCHES: Final = ("keep", "fsync", "links", "channels", "memory")
QUICK_KEYS_SECTIONS: Final = ("snapshots", "recovery", "memory", "reshard")  # the sections that `--keys` sizes


@dataclass(frozen=True, slots=True)
class Request:
    """A validated request for a benchmark run."""

    plan: Plan
    sections: dict[str, SectionFunction]
    repeats: int
    outputs: Outputs
    address: str | None
    machines: int | None
    cores: float

    @property
    def starts_groups(self) -> bool:
        """False if only the user's methods are selected. Their handle has its own connection, perhaps to a gateway."""
        return any(SECTIONS.get(name) is run for name, run in self.sections.items())


def parse_request(
    what: Sequence[Any], options: Mapping[str, Any], spell: Callable[[str], str] = str, *, quick: bool = False
) -> Request:
    """Validate a run before anything starts. Raises BadConfiguration.

    ``what`` holds section names and methods of a handle. ``options`` holds only what the user set, and None counts as
    not set. ``spell`` returns an option's name as the user writes it.
    """
    known = (*PLAN_OPTIONS, *RUN_OPTIONS, *["keys"] * quick)
    if unknown := [name for name in options if name not in (*known, "channels")]:
        raise unknown_option_error(unknown, known)
    given = {name: value for name, value in options.items() if value is not None}
    for name in SWITCHES:
        if given.get(name) and str(given[name]).lower() in ("false", "no", "off", "0"):  # it would count as true
            raise BadConfiguration(f"{name} must be True or False, not {given[name]!r}")
    if "channels" in given:  # an older name
        given["links"] = given.pop("channels") and given.get("links", True)
    chosen = {name: value for name, value in given.items() if name in PLAN_OPTIONS}
    plan = Plan.from_options(defaults=quick_options(given.get("keys")) if quick else {}, **chosen)

    selected: list[Any] = [*what, *_section_names(given["only"])] if "only" in given else [*what]
    selected = selected or [*(QUICK_SECTIONS if quick else default_sections(plan, given))]
    sections = _resolve([*selected, *["memory"] * bool(given.get("memory"))], given.get("arguments", ()))
    keys = {name: name if SECTIONS.get(name) is run else USER_METHODS for name, run in sections.items()}
    if quick:
        plan = quick_plan(plan, keys.values())
    check_plan(plan, [key for key in keys.values() if key != USER_METHODS], USER_METHODS in keys.values())

    repeats, cores = given.get("repeats", 1), given.get("cores", 0.0)
    if not isinstance(repeats, int) or repeats < 1:
        raise BadConfiguration(f"repeats must be 1 or more, not {repeats!r}")
    if not (isinstance(cores, (int, float)) and 0 <= cores < math.inf):
        raise BadConfiguration(f"cores must be a number, 0 or more, not {cores!r}")
    outputs = Outputs(*(Path(path).expanduser() if (path := given.get(name)) else None for name in OUTPUT_OPTIONS))
    outputs.check()
    address, machines = given.get("address"), given.get("machines")
    check_placement(plan, machines, address)
    if machines is not None and USER_METHODS in keys.values():
        raise BadConfiguration("machines starts a new Ray cluster, which cannot reach your object: remove machines")

    warnings = [*ignored_option_warnings(plan, given, keys, spell)]
    if cores and machines is None:
        warnings.append(f"{spell('cores')} is ignored: it limits emulated machines, so set {spell('machines')} too.")
    if plan.disks.keep and machines is not None and plan.disks.data_dir is None:
        warnings.append(f"{spell('keep')} is ignored: emulated disks are deleted, so set {spell('data_dir')} too.")
    if address not in (None, "auto") and is_connected():
        warnings.append(
            f"{spell('address')} is ignored: the benchmark uses the Ray cluster that this process is connected to. "
            f"If {address} is another one, call ray.shutdown() first."
        )
    if "arguments" in given:
        warnings += _unused_arguments(given["arguments"], [each._name for each in selected if _is_method(each)])
    if "keys" in given and keys.keys().isdisjoint(QUICK_KEYS_SECTIONS):
        warnings.append(f"{spell('keys')} is ignored: it applies to {', '.join(QUICK_KEYS_SECTIONS)}.")
    elif "keys" in given:
        sizes = [name for name in SIZES_PER_KEY if name in given]
        warnings += [f"{spell(name)} overrides the size that {spell('keys')} implies." for name in sizes]
    plan = replace(plan, option_warnings=tuple(warnings))
    return Request(plan, sections, repeats, outputs, address, machines, cores)


def _section_names(only: Any) -> list[str]:
    """Return the names in a comma-separated string or in a list."""
    if isinstance(only, str):
        only = only.split(",")
    parts = [*only] if isinstance(only, Iterable) else [only]
    if not parts or not all(isinstance(part, str) for part in parts):
        raise BadConfiguration(f"only must list section names, such as 'sequential,peers', not {only!r}")
    return [part.strip() for part in parts]


def _is_method(candidate: object) -> bool:
    return hasattr(candidate, "remote") and hasattr(candidate, "_name")


def _resolve(selected: Iterable[Any], arguments: Any) -> dict[str, SectionFunction]:
    """Return the function of each section and method, by the key of its results."""
    sections: dict[str, SectionFunction] = {}
    for each in selected:
        if isinstance(each, str):
            sections |= {name: SECTIONS[name] for name in check_sections(_section_names(each))}
        elif _is_method(each):
            name = each._name if each._name not in sections else f"{each._name} {len(sections) + 1}"
            own_arguments = arguments.get(each._name, ()) if isinstance(arguments, dict) else arguments
            sections[name] = method_section(each, own_arguments)
        else:
            raise BadConfiguration(
                "benchmark takes section names, such as 'peers', and methods of a handle, such as bank.deposit, not "
                f"{each!r}"
            )
    return sections


def _unused_arguments(arguments: Any, methods: Sequence[str]) -> list[str]:
    if not methods:
        return ["arguments is ignored: it applies to the methods of your own object, and none is selected."]
    unused = [name for name in arguments if name not in methods] if isinstance(arguments, dict) else []
    return [f"arguments[{name!r}] is ignored: the selected methods are {', '.join(methods)}." for name in unused]
