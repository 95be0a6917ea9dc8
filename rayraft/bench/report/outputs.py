"""The files that a run writes, for `rayraft bench` and `rayraft.benchmark`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from rayraft.bench.report.exports import require_hdrhistogram
from rayraft.bench.report.html_report import write_report
from rayraft.bench.report.report import Report
from rayraft.errors import BadConfiguration
from rayraft.lab.output import prepare_output_directory


@dataclass(frozen=True, slots=True)
class Outputs:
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
