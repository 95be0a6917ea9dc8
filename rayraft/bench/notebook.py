"""Run the benchmark from Python code or a notebook, returning the results instead of printing them."""

import contextlib
import logging
import pickle
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.text import Text

from rayraft.bench.emulated import emulated_machines, run_on_first_machine
from rayraft.bench.progress import Phase, ProgressDisplay
from rayraft.bench.report.html_report import render_fragment
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import as_html
from rayraft.bench.request import Request, parse_request
from rayraft.bench.scratch import scratch_directory
from rayraft.bench.sections.archive.store import with_archive_store
from rayraft.bench.session import bench_session
from rayraft.bench.suite import run_sections
from rayraft.errors import RayraftError
from rayraft.util.console import TextConsole

PROGRESS_REFRESH_SECONDS: Final = 0.2


def run_benchmark(what: Sequence[Any], options: Mapping[str, Any]) -> Report:
    """Implement `rayraft.benchmark`."""
    request = parse_request(what, options)
    for warning in request.plan.option_warnings:  # now, because the report may take minutes
        logging.getLogger("rayraft").warning("warning: %s", warning)
    command = _describe_call(what, options)
    if request.machines is None:
        report = _run_here(request, command)
    else:
        report = _run_on_emulated_machines(request, command, request.machines)
    request.outputs.write(report)
    return report


def _describe_call(what: Sequence[Any], options: Mapping[str, Any]) -> str:
    """Return the call as Python. The process's own command line says nothing about it, least of all in a notebook."""
    words = [repr(each) if isinstance(each, str) else f"handle.{each._name}" for each in what]
    for name, value in options.items():
        if name == "arguments":  # the user's data, which may be large or private
            words.append("arguments=...")
        elif value is not None and (name, value) != ("repeats", 1):
            words.append(f"{name}={value!r}")
    return f"rayraft.benchmark({', '.join(words)})"


def _run_on_emulated_machines(request: Request, command: str, count: int) -> Report:
    plan = request.plan
    with emulated_machines(plan, count, request.cores) as machines, scratch_directory() as directory:
        if plan.disks.data_dir is None:  # this path is on each machine's own disk
            plan = replace(plan, disks=replace(plan.disks, data_dir=machines.data))
        file = directory / "run.pickle"
        file.write_bytes(pickle.dumps((replace(request, plan=plan, address=machines.head), command)))
        code = f"from {__name__} import run_from_file; run_from_file({str(file)!r})"
        if status := run_on_first_machine(machines, [sys.executable, "-c", code]):
            raise RayraftError(f"the benchmark on the emulated machines exited with status {status}: see its output")
        report: Report = pickle.loads(file.read_bytes())
        return report


def run_from_file(path: str) -> None:
    """Run the benchmark that a file describes, and replace the file with the report. Runs on an emulated machine."""
    Path(path).write_bytes(pickle.dumps(_run_here(*pickle.loads(Path(path).read_bytes()))))


def _run_here(request: Request, command: str) -> Report:
    report, sections, address = NotebookReport.of(request.plan), request.sections, request.address
    report.surroundings["command"] = command
    stage = NotebookProgress() if Console().is_jupyter else ProgressDisplay(TextConsole(stderr=True))
    session = bench_session(address, stage) if request.starts_groups else contextlib.nullcontext()
    with with_archive_store(request.plan, sections, address) as plan, session:
        try:
            run_sections(plan, sections, Console(quiet=True), request.repeats, report, stage)
        except KeyboardInterrupt:
            if not report.repeats:
                raise  # otherwise return the partial report, which is marked as incomplete
        except Exception:
            request.outputs.write(report)  # the sections that have finished
            raise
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
            text = f"{self._status} {title}"
            if countdown := self.current_countdown:
                value = f' value="{countdown.fraction_done}"'
                text += f" ({countdown})"
            table = "" if self.current_preview is None else as_html(self.current_preview)
            self._output.update(self._html(f"{table}<progress{value}></progress> {escape(text)}"))

        show(None)
        try:
            yield Phase(show, PROGRESS_REFRESH_SECONDS)
        finally:
            self._output.update(self._html(""))
