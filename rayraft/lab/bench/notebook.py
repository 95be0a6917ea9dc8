"""Run the benchmark from Python code or a notebook, returning the results instead of printing them."""

from __future__ import annotations

import contextlib
import pickle
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, replace
from html import escape
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.text import Text

from rayraft.errors import BadConfiguration, RayraftError
from rayraft.lab.bench.emulated import check_placement, emulated_machines, run_on_first_machine
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import Phase, ProgressDisplay
from rayraft.lab.bench.report.html_report import render_fragment
from rayraft.lab.bench.report.outputs import Outputs
from rayraft.lab.bench.report.report import Report
from rayraft.lab.bench.sections.archive.store import with_archive_store
from rayraft.lab.bench.sections.index import SECTIONS, SectionFunction
from rayraft.lab.bench.sections.user_methods import method_section
from rayraft.lab.bench.selection import check_plan, check_sections, default_sections
from rayraft.lab.bench.session import bench_session
from rayraft.lab.bench.suite import run_sections

PROGRESS_REFRESH_SECONDS: Final = 0.2


def run_benchmark(
    what: Sequence[Any], arguments: Any, repeats: int, address: str | None, options: Mapping[str, Any]
) -> Report:
    """Implement `rayraft.benchmark`."""
    options = dict(options)
    outputs = Outputs(*(Path(path) if (path := options.pop(each.name, None)) else None for each in fields(Outputs)))
    machines, cores = options.pop("machines", None), options.pop("cores", 0.0)
    plan = Plan.from_options(**options)
    if not isinstance(repeats, int) or repeats < 1:
        raise BadConfiguration(f"repeats must be 1 or more, not {repeats!r}")
    chosen: dict[str, SectionFunction] = {}
    for each in what or default_sections(plan, options):
        if isinstance(each, str):
            chosen |= {name: SECTIONS[name] for name in check_sections([each])}
        elif hasattr(each, "remote") and hasattr(each, "_name"):
            method_arguments = arguments.get(each._name, ()) if isinstance(arguments, dict) else arguments
            chosen[each._name if each._name not in chosen else f"{each._name} {len(chosen) + 1}"] = method_section(
                each, method_arguments
            )
        else:
            raise BadConfiguration(
                "benchmark takes section names, such as 'peers', and methods of a handle, such as bank.deposit, not "
                f"{each!r}"
            )
    check_plan(plan, [name for name, run in chosen.items() if SECTIONS.get(name) is run])
    outputs.check()
    check_placement(plan, machines, address)
    if machines is None:
        report = _run_here(plan, chosen, repeats, address)
    elif any(SECTIONS.get(name) is not run for name, run in chosen.items()):
        raise BadConfiguration("machines starts a new Ray cluster, which cannot reach your object: remove machines")
    else:
        report = _run_on_emulated_machines(plan, [*chosen], repeats, machines, cores)
    outputs.write(report)
    return report


def _run_on_emulated_machines(plan: Plan, names: list[str], repeats: int, count: int, cores: float) -> Report:
    with emulated_machines(plan, count, cores) as machines, tempfile.TemporaryDirectory() as directory:
        if plan.disks.data_dir is None:  # this path is on each machine's own disk
            plan = replace(plan, disks=replace(plan.disks, data_dir=machines.data))
        file = Path(directory) / "run.pickle"
        file.write_bytes(pickle.dumps((plan, names, repeats, machines.head)))
        code = f"from {__name__} import run_from_file; run_from_file({str(file)!r})"
        if status := run_on_first_machine(machines, [sys.executable, "-c", code]):
            raise RayraftError(f"the benchmark on the emulated machines exited with status {status}: see its output")
        report: Report = pickle.loads(file.read_bytes())
        return report


def run_from_file(path: str) -> None:
    """Run the benchmark that a file describes, and replace the file with the report. Runs on an emulated machine."""
    plan, names, repeats, address = pickle.loads(Path(path).read_bytes())
    Path(path).write_bytes(pickle.dumps(_run_here(plan, {name: SECTIONS[name] for name in names}, repeats, address)))


def _run_here(plan: Plan, chosen: Mapping[str, SectionFunction], repeats: int, address: str | None) -> Report:
    report = NotebookReport.of(plan)
    stage = NotebookProgress() if Console().is_jupyter else ProgressDisplay(Console(stderr=True))
    with with_archive_store(plan, chosen, address) as plan, bench_session(address, stage):
        try:
            run_sections(plan, chosen, Console(quiet=True), repeats, report, stage)
        except KeyboardInterrupt:
            if not report.repeats:
                raise  # otherwise return the partial report, which is marked as incomplete
    return report


class NotebookReport(Report):
    """A report that renders as tables and plots in a notebook cell."""

    def _repr_html_(self) -> str:
        return render_fragment(self)


class NotebookProgress(ProgressDisplay):
    """Displays progress in a single cell output, which is cleared at the end."""

    def __init__(self) -> None:
        from IPython.display import HTML, display

        super().__init__(Console(quiet=True))
        self._html, self._output, self._status = HTML, display(HTML(""), display_id=True), ""

    def print_line(self, line: str) -> None:
        self._status = Text.from_markup(line).plain

    @contextlib.contextmanager
    def phase(self, title: str, total: float | None = None) -> Iterator[Phase]:
        def show(done: float | None, _: str = "") -> None:
            value = f' value="{done}" max="{total}"' if done is not None and total else ""
            self._output.update(self._html(f"<progress{value}></progress> {escape(f'{self._status} {title}')}"))

        show(None)
        try:
            yield Phase(show, PROGRESS_REFRESH_SECONDS)
        finally:
            self._output.update(self._html(""))
