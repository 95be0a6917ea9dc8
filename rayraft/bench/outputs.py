"""The files that a benchmark run writes: check their paths before the run, and say where they are after it."""

import os
import re
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from typing import Any, Final

from rayraft.bench.emulated import host_name
from rayraft.bench.report.exports import require_hdrhistogram
from rayraft.bench.report.html_report import write_report
from rayraft.bench.report.report import Report
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.lab.output import prepare_output_directory
from rayraft.ray.machines.storage_checks import ancestor_arguments, is_in_working_dir, non_durable_storage_reason

RAY_JOB_ENV_VAR: Final = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # `ray job submit` sets it for the job's command
JOB_SUPERVISOR_TITLE: Final = "ray::JobSupervisor"  # the process that runs a job's command
IN_WORKING_DIR: Final = "it is in Ray's temporary copy of the job's working directory"


def _print_to_stderr(line: str) -> None:
    print(line, file=sys.stderr)


@dataclass(frozen=True, slots=True)
class Outputs:
    """The files that a run writes."""

    json: Path | None = None
    csv: Path | None = None
    markdown: Path | None = None
    html: Path | None = None  # a directory
    hdr: Path | None = None  # a directory

    @classmethod
    def from_options(cls, given: Mapping[str, Any]) -> Outputs:
        """Make the paths absolute, since the current directory may be gone by the end. Raises BadConfiguration."""
        return cls(**{name: expand_path(name, given[name]).absolute() for name in OUTPUT_OPTIONS if given.get(name)})

    @property
    def paths(self) -> dict[str, Path]:
        """The paths that are set, by option."""
        return {name: path for name in OUTPUT_OPTIONS if (path := getattr(self, name))}

    def check(self) -> None:
        """Raise BadConfiguration if the results cannot be written, before spending minutes on the benchmark."""
        if self.html is not None and find_spec("matplotlib") is None:
            raise BadConfiguration("--html needs matplotlib for its plots: pip install 'rayraft[plot]', or use --json")
        if self.hdr is not None:
            require_hdrhistogram()
        files = {name: path for name, path in self.paths.items() if name not in ("html", "hdr")}
        for first, second in combinations(files, 2):
            if os.path.realpath(files[first]) == os.path.realpath(files[second]):
                raise BadConfiguration(f"--{first} and --{second} both name {files[first]}: give each its own file")
        for name, path in self.paths.items():
            prepare_output_directory(path.parent if name in files else path)
        for file in files.values():
            _check_file(file)

    def refuse_if_lost_with_job(self) -> None:
        """Raise BadConfiguration for a path in a Ray job's working directory, if no later command can copy it."""
        for name, path in self.paths.items():
            if is_in_working_dir(path) and _is_whole_job():
                raise BadConfiguration(
                    f"--{name} {path.name} would be lost: {IN_WORKING_DIR}, on the machine {host_name()}. Give an "
                    f"absolute path on a volume or a shared file system, such as --{name} /mnt/shared/{path.name}"
                )

    def warnings(self, spell: Callable[[str], str]) -> Iterator[str]:
        """Yield a warning for each path that may not outlive the job that this process belongs to."""
        for name, path in self.paths.items():
            if reason := _why_temporary(path):
                yield (
                    f"{spell(name)} {path} on the machine {host_name()} may not outlive the job: {reason}. Copy it "
                    "before the job ends, or choose a path on a shared file system."
                )

    def save_draft(self, draft: Report) -> None:
        """Save the figures of a run that is still going on. `write` replaces these files, and reports any error."""
        with suppress(OSError):
            if self.json is not None:
                draft.save(self.json)
            if self.html is not None:
                draft.save(self.html / "report.json")
            if self.csv is not None:
                draft.save_csv(self.csv)

    def write(self, report: Report, announce: Callable[[str], None] = _print_to_stderr) -> None:
        """Write the report, even a partial one. Raises RayraftError if a file fails, after writing the others."""
        if not report.repeats:
            return
        savers: dict[str, tuple[str, Callable[[Path], Path | None]]] = {
            "json": ("Metrics", report.save),
            "csv": ("CSV", report.save_csv),
            "markdown": ("Table", report.save_markdown),
            "hdr": ("Histograms", report.save_histograms),
            "html": ("Report", lambda directory: write_report(report, directory)),
        }
        lines = []
        failures = []
        for name, (label, save) in savers.items():
            if path := self.paths.get(name):
                try:
                    lines.append(f"{label}: {save(path) or path}")
                except OSError as error:
                    failures.append(f"{error.strerror or error} while writing {path}")
        if lines:  # only now, because printing fails if the terminal has hung up
            for line in (*lines, f"Saved on the machine {host_name()}."):
                announce(line)
        if failures:
            raise RayraftError("; ".join(failures))


OUTPUT_OPTIONS: Final = tuple(each.name for each in fields(Outputs))


def expand_path(option: str, given: Any) -> Path:
    """Return an option's path, with ``~`` expanded. Raises BadConfiguration."""
    try:
        return Path(given).expanduser()
    except (TypeError, RuntimeError) as error:
        raise BadConfiguration(f"{option} must be a path, not {str(given)!r} ({error})") from None


def _check_file(file: Path) -> None:
    """Raise BadConfiguration if the file cannot be written. Leave it as it is."""
    is_new = not os.path.lexists(file)
    try:
        if file.is_dir():
            raise BadConfiguration(f"cannot write the report to {file}: it is a directory, so give a file name")
        if is_new or file.is_file():  # opening a pipe would block
            file.open("a").close()
        if is_new:
            file.unlink()
    except OSError as error:
        raise BadConfiguration(f"cannot write the report to {file}: {error.strerror}. Choose another file") from None


def _is_whole_job() -> bool:
    """Return whether this process is the only command of a Ray job. Ray may run it through a shell."""
    ancestors = ancestor_arguments(str(os.getpid()))
    parent = next(ancestors, [""])
    if parent[1:2] == ["-c"] and not re.search(r"[;&|\n]", parent[2]):
        parent = next(ancestors, [""])
    return parent[0].startswith(JOB_SUPERVISOR_TITLE)


def _why_temporary(path: Path) -> str:
    """Return why a file may vanish with this process's Ray job or Slurm job, or "" if no reason is known."""
    if path.is_relative_to("/dev") and not path.is_relative_to("/dev/shm"):  # such as /dev/stdout, the job's log
        return ""
    if is_in_working_dir(path):
        return IN_WORKING_DIR
    if "SLURM_JOB_ID" in os.environ and path.is_relative_to(os.environ.get("SLURM_TMPDIR") or tempfile.gettempdir()):
        return "many Slurm clusters empty a host's temporary directory after each job"
    return non_durable_storage_reason(path) if RAY_JOB_ENV_VAR in os.environ else ""
