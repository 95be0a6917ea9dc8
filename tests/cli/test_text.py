"""The command line prints users' text as text."""

import io
from collections.abc import Callable

import pytest
from rich.text import Text

from rayraft import cli
from rayraft.cli.common import echo, print_error, print_table, warn
from rayraft.errors import RayraftError
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.spec import NodeState
from rayraft.util.console import TextConsole
from tests.cli.support import invoke, report
from tests.cli.support import no_ray as no_ray

GIVEN = "user:100:email [red] a\\[1]  b\x1b]0;title\x07\u202e\\"
SHOWN = r"user:100:email [red] a\[1]  b\x1b]0;title\x07\u202e" + "\\"


@pytest.mark.parametrize("show", [echo, warn, print_error, lambda text: print_table(["key"], [[text]])])
def test_text_is_shown_as_it_is(show: Callable[[str], None], capsys: pytest.CaptureFixture[str]) -> None:
    show(GIVEN)
    assert SHOWN in "".join(capsys.readouterr())


@pytest.mark.usefixtures("no_ray")
def test_error_of_a_command_is_one_line_with_the_text_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(name: str) -> None:
        raise RayraftError(f"no key\n  {GIVEN}")

    monkeypatch.setattr(cli.operations, "forget_object", forget)
    assert invoke("forget", "kv").stderr == f"error: no key {SHOWN}\n"


@pytest.mark.usefixtures("no_ray")
def test_code_in_an_error_keeps_its_lines_in_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    code = "    def rename(self, rows):\n        self.rows = dict(rows[index], address=True, text='[red] :100:  b')"

    def forget(name: str) -> None:
        raise RayraftError(f"Add\nthis:\n\n{code}\n\nThen pass address=...")

    monkeypatch.setattr(cli.operations, "forget_object", forget)
    monkeypatch.setattr(cli.common.stderr_console, "width", 20)
    assert invoke("forget", "kv").stderr == f"error: Add this:\n\n{code}\n\nThen pass --address\n"


def test_error_of_a_node_is_shown_as_it_is() -> None:
    status = GroupStatus({1: report(1, NodeState.FAILED, RayraftError(GIVEN), None)})
    assert status.notes() == [f"node 1: {SHOWN}"]


def test_console_sends_only_its_own_control_sequences() -> None:
    output = io.StringIO()
    console = TextConsole(file=output, force_terminal=True, color_system="standard", no_color=False, highlight=False)
    console.print("[red]:key:[/]", Text("\x1b[2J"))
    assert output.getvalue() == "\x1b[31m:key:\x1b[0m \\x1b[2J\n"
