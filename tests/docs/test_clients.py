"""The parts of the clients page that `test_examples.py` cannot run: a notebook's kernel, a gateway and Ray Client."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.gateway.url import DEFAULT_PORT
from rayraft.lab.offline import offline_environment
from rayraft.ray.cluster import shut_down
from rayraft.ray.names import list_groups
from tests.docs.pages import ROOT, blocks, commands
from tests.docs.session import TOKEN
from tests.ray.client.support import client_server

pytestmark = [pytest.mark.cluster, pytest.mark.long]
BLOCKS = list(blocks(ROOT / "docs/getting-started/clients.md"))
FILES = {block.title: block.text for block in BLOCKS if block.title}
COMMANDS = [command.text for block in BLOCKS if block.language == "console" for command in commands(block)]
CELLS = [block.text for block in BLOCKS if not block.title and "rayraft.start(Scores" in block.text]


@pytest.fixture
def head(ray_cluster: None, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Return the environment of a terminal on the cluster's head, whose home is ``tmp_path``."""
    environment = {name: value for name, value in os.environ.items() if name != "XDG_STATE_HOME"}
    yield environment | {
        **offline_environment(tmp_path),
        "PYTHONPATH": str(ROOT),
        "RAY_ADDRESS": ray.get_runtime_context().gcs_address,
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": str(TOKEN),
    }
    for name in list_groups().keys() & {"stats", "scores"}:
        shut_down(name)


def python(environment: dict[str, str], *arguments: str) -> str:
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=environment["HOME"], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def shown(program: str) -> str:
    """Return the output that the page shows for a program."""
    (output,) = re.findall(r"^print\(.*\)  # (.+)$", program, re.MULTILINE)
    return output


def test_documented_laptop_examples_connect_through_the_gateway_and_through_ray_client(
    head: dict[str, str], tmp_path: Path
) -> None:
    """Both machines are this one, so the tunnel is left out and free ports replace the default ones."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    start, stop = (shlex.split(line)[1:] for line in COMMANDS if line.startswith("rayraft gateway"))
    (token,) = re.findall(r"^ssh HEAD cat (\S+) > token$", "\n".join(COMMANDS), re.MULTILINE)
    (home := tmp_path / "laptop").mkdir()
    laptop = {name: value for name, value in head.items() if name != "RAY_ADDRESS"} | offline_environment(home)

    assert python(head, "-c", FILES["count.py"]).endswith("run 1")
    with rayraft.connect("stats") as kv:
        kv.increment("runs")  # the script's second run
    python(head, "-m", "rayraft.cli", *start, "--port", port)
    try:
        (home / "token").write_text((tmp_path / token).read_text())
        program = FILES["laptop.py"].replace(str(DEFAULT_PORT), port)
        assert python(laptop, "-c", program) == shown(program)
    finally:
        python(head, "-m", "rayraft.cli", *stop, "--port", port)

    with client_server(head["RAY_ADDRESS"]) as port:
        program = FILES["admin.py"].replace("HEAD:10001", f"127.0.0.1:{port}")
        assert python(laptop, "-c", program).endswith(shown(program))


def test_notebook_state_survives_reruns_edits_and_a_kernel_restart(head: dict[str, str], tmp_path: Path) -> None:
    nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")

    def run_in_new_kernel(*cells: str) -> list[str]:
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
        nbclient.NotebookClient(notebook, timeout=120).execute(cwd=str(tmp_path), env=head)
        return ["".join(output.get("text", "") for output in cell.outputs) for cell in notebook.cells]

    define, edit, move = CELLS
    (tmp_path / "scoring.py").write_text(FILES["scoring.py"])
    first, rerun, refused = run_in_new_kernel(define, define, edit.replace("upgrade=True, ", "").split("print")[0])
    assert "1" in first.splitlines()
    assert "2" in rerun.splitlines()
    assert "keeps running its stored code" in refused

    restarted, edited, moved = run_in_new_kernel(define, edit, move)
    assert "3" in restarted.splitlines()
    assert shown(edit) in edited.splitlines()
    assert "4 9" in moved.splitlines()
    assert "now runs the edited code" in moved
    assert "keeps running" not in rerun + restarted
