"""The walk-through in docs/getting-started/clients.md works from a script, a notebook and a laptop."""

import os
import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import ray

from rayraft.gateway.url import DEFAULT_PORT
from rayraft.lab.offline import offline_environment
from rayraft.lab.ports import reserve_port
from rayraft.ray.discovery.names import list_groups
from tests.docs.pages import ROOT, blocks, commands
from tests.docs.session import NOT_HERE, TOKEN, on_one_node, program, run, shell
from tests.ray.client.support import client_server

PAGE = ROOT / "docs/getting-started/clients.md"
BLOCKS = list(blocks(PAGE))
FILES = {block.title: block.text for block in BLOCKS if block.title}
COMMANDS = [command.text for block in BLOCKS if block.language == "console" for command in commands(block)]
CELLS = [block.text for block in BLOCKS if not block.title and "rayraft.start(Scores" in block.text]


@pytest.fixture
def head(no_groups: None, tmp_path: Path) -> dict[str, str]:
    """Return the environment of a terminal on the cluster's head, whose home is ``tmp_path``."""
    environment = {name: value for name, value in os.environ.items() if name != "XDG_STATE_HOME"}
    return environment | {
        **offline_environment(tmp_path),
        "PYTHONPATH": str(ROOT),
        "RAY_ADDRESS": ray.get_runtime_context().gcs_address,
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": str(TOKEN),
    }


def python(environment: dict[str, str], *arguments: str) -> str:
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=environment["HOME"], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def shown(code: str) -> str:
    """Return the output that the page shows for a program."""
    (output,) = re.findall(r"^print\(.*\)  # (.+)$", code, re.MULTILINE)
    return output


def smaller(code: str) -> str:
    """Only `stats` keeps its three nodes, which the page lists."""
    return code if 'name="stats"' in code else on_one_node(code).replace("options = {", 'options = {"nodes": 1, ')


def test_clients_walk_through_works_from_a_script_a_gateway_and_ray_client(
    head: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both machines are this one, so the tunnel is left out and free ports replace the default ones."""
    (shut_down,) = [line for line in COMMANDS if line.startswith("rayraft shutdown")]
    (home := tmp_path / "laptop").mkdir()
    laptop = {name: value for name, value in head.items() if name != "RAY_ADDRESS"} | offline_environment(home)

    with monkeypatch.context() as patch:  # the Ray Client server needs the home that has the cluster's token
        run(tmp_path / "clients.py", program(PAGE, smaller, (*NOT_HERE, shut_down)), patch)
    connect_through_a_gateway(head, laptop)
    connect_through_ray_client(head, laptop)
    shell(shut_down, "")
    assert "stats" not in list_groups()


def connect_through_a_gateway(head: dict[str, str], laptop: dict[str, str]) -> None:
    start, stop = (shlex.split(line)[1:] for line in COMMANDS if line.startswith("rayraft gateway"))
    (token,) = re.findall(r"^ssh HEAD cat (\S+) > token$", "\n".join(COMMANDS), re.MULTILINE)
    python(head, "-m", "rayraft.cli", *start, "--port", port := str(reserve_port()))
    try:
        Path(laptop["HOME"], "token").write_text(Path(head["HOME"], token).read_text())
        code = FILES["laptop.py"].replace(str(DEFAULT_PORT), port)
        assert python(laptop, "-c", code) == shown(code)
    finally:
        python(head, "-m", "rayraft.cli", *stop, "--port", port)


def connect_through_ray_client(head: dict[str, str], laptop: dict[str, str]) -> None:
    with client_server(head["RAY_ADDRESS"]) as port:
        code = FILES["admin.py"].replace("HEAD:10001", f"127.0.0.1:{port}")
        assert python(laptop, "-c", code).endswith(shown(code))


def test_notebook_state_survives_reruns_edits_and_a_kernel_restart(head: dict[str, str], tmp_path: Path) -> None:
    nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")

    def run_in_new_kernel(*cells: str) -> list[str]:
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
        nbclient.NotebookClient(notebook, timeout=120).execute(cwd=str(tmp_path), env=head)
        return ["".join(output.get("text", "") for output in cell.outputs) for cell in notebook.cells]

    define, edit, move = map(smaller, CELLS)
    (tmp_path / "scoring.py").write_text(FILES["scoring.py"])
    attempt = textwrap.indent(edit.replace("upgrade=True, ", ""), "    ")
    caught = f"try:\n{attempt}\nexcept rayraft.GroupExists as error:\n    print(error)"
    first, rerun, refused = run_in_new_kernel(define, define, caught)
    assert "1" in first.splitlines()
    assert "2" in rerun.splitlines()
    assert "is already running with other code" in refused

    restarted, edited, moved = run_in_new_kernel(define, edit, move)
    assert "3" in restarted.splitlines()
    assert shown(edit) in edited.splitlines()
    assert "4 9" in moved.splitlines()
    assert "now runs the edited code" in moved
