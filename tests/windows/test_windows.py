"""Gateway clients and the CLI in a simulation of Windows."""

import os
from pathlib import Path

import pytest

from tests.gateway.conftest import served as served
from tests.gateway.support import Served
from tests.windows.support import CLI, CLIENT, run

pytestmark = pytest.mark.long


@pytest.mark.parametrize("uses_tls", [False, True])
def test_client_works_through_a_gateway(served: Served, uses_tls: bool) -> None:
    if not uses_tls:
        served.restart(allows_plain=True)
    run(CLIENT, "everything", served.url(), served.url("coord"), ca_file=served.files.ca if uses_tls else "")
    assert served.kv.get("n") == 100
    assert "lock/held at exit" not in served.coord.overview()


@pytest.mark.parametrize("program", ["without_nodes", "commands"])
def test_features_that_need_nodes_say_so(program: str) -> None:
    run(CLIENT, program)


def test_cli_takes_arguments_literally_and_prints_utf8(served: Served) -> None:
    run(CLI, "put", served.url(), "ключ", "*", ca_file=served.files.ca)
    assert run(CLI, "scan", served.url(), ca_file=served.files.ca) == "ключ\t*\n"


def test_cli_exits_quietly_when_its_output_pipe_is_closed(served: Served, tmp_path: Path) -> None:
    served.kv.put("key", 1)
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb"):
        run(CLI, "scan", served.url(), ca_file=served.files.ca, stdout=writer, exit_code=1)
        run(CLI, "monitoring", str(tmp_path), stdout=writer, exit_code=1)  # does not reserve standard output
