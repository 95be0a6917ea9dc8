"""Reproduce a published result. Without a name, list the runs in runs.yaml.

python benchmarks/run.py [NAME [OPTIONS...]]
"""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import yaml

HERE = Path(__file__).resolve().parent


def command_for(name: str, command: str, options: list[str]) -> list[str]:
    """Return a run's command line. `rayraft bench` stores its results, unless options change the configuration."""
    program, *words = shlex.split(command)
    if words[0] == "bench" and not options:
        options = ["--json", f"benchmarks/results/{name}.json"]
    return [sys.executable, *(["-m", "rayraft.cli"] if program == "rayraft" else []), *words, *options]


def remove_local_paths(results: Path) -> None:
    """Replace the local directories in stored command lines, because the results are published."""
    text = results.read_text(encoding="utf-8").replace(sys.executable, "python").replace(f"{HERE.parent}/", "")
    text = text.replace(f"{Path.home()}/", "~/")
    text = re.sub(r"/tmp/[\w-]+/home/", "~/", text)  # that of an emulated machine
    results.write_text(re.sub(r"/tmp/[\w/-]*(rayraft-\w+|data)", "DATA_DIR", text), encoding="utf-8")


def store_output(command: list[str], published: str, file: Path) -> int:
    """Run a command that writes no JSON, and store its output below its commit and command line."""
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=HERE, text=True).strip()
    done = subprocess.run(command, cwd=HERE.parent, stdout=subprocess.PIPE, text=True)
    print(done.stdout, end="")
    if done.returncode == 0:
        file.write_text(f"Commit {commit}\n$ {published}\n{done.stdout}", encoding="utf-8")
    return done.returncode


def main(arguments: list[str]) -> int:
    runs = yaml.safe_load((HERE / "runs.yaml").read_text(encoding="utf-8"))
    if not arguments or arguments[0] in ("-h", "--help"):
        for name, run in runs.items():
            print(f"{name}: {run['table']}\n    {run['command']}")
        return 0
    name, *options = arguments
    if name not in runs:
        print(f"unknown run {name!r}: choose from {', '.join(runs)}", file=sys.stderr)
        return 2
    command = command_for(name, runs[name]["command"], options)
    if options or "bench" in command:
        status = subprocess.run(command, cwd=HERE.parent).returncode
    else:
        status = store_output(command, runs[name]["command"], HERE / "results" / f"{name}.txt")
    for stored in () if options else (HERE / "results").glob(f"{name}.*"):
        remove_local_paths(stored)
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
