"""A page as a program: what its reader would type, in the order of the page.

`program` writes a Python script with as many lines as the page, each example at its own line, so that an error names
the line of the page. Python blocks are run as they stand, those with a title are written to a file of that name, and
the commands of console blocks are carried out. Output that a page shows is compared with what comes; see `matches`.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest
import ray

from rayraft.lab.offline import offline_environment
from tests.docs.pages import blocks, commands

# They take minutes, never end, or change the machine. `test_commands.py` reads their options.
NOT_HERE = (
    *("make", "pip", "apt-get", "git", "cd", "mkdir", "python -m tests", "python tests/"),
    *("ray get-auth-token", "ray start --address", "ray stop"),
    *("rayraft demo", "rayraft bench", "rayraft chaos", "rayraft simulate", "rayraft ui"),
    *("kubectl", "sbatch", "ray up", "ray exec", "ray job", "serve run", "KUBERAY_CRDS="),  # see `test_deploy.py`
    *("rayraft gateway", 'rayraft get "rayraft://', "export RAYRAFT_TOKEN", "openssl", "ssh"),  # see tests/gateway/
)
TOKEN = Path.home() / ".ray" / "auth_token"  # of the cluster of the tests: a page has another home
_DEFAULT_SIZE = re.compile(r"^(?!.*nodes=).*rayraft\.(start|restore)\(.*(?=data_dir=)", re.MULTILINE)
_PRINT = re.compile(r"^(?P<indent> *)print\((?P<what>.*)\)  # (?P<shown>.+)$")
_compared_lines: set[int] = set()  # of the program that is running


def program(page: Path, edit: Callable[[str], str] = str, skipped: tuple[str, ...] = NOT_HERE) -> str:
    """``edit`` rewrites each Python block and each command, and must keep the number of lines."""
    lines = [""] * (len(page.read_text().splitlines()) + 1)
    for block in blocks(page):
        here = block.line - 1
        if block.language == "python" and block.title:
            lines[here] = f"_session.write({block.title!r}, {edit(block.text)!r})"
        elif block.language == "python":
            text = edit(block.text).splitlines()
            lines[here : here + len(text)] = [_PRINT.sub(_compared, line) for line in text]
        elif block.language == "console":
            for command in commands(block):
                if not command.text.startswith(skipped):
                    lines[command.line - 1] = f"_session.shell({edit(command.text)!r}, {command.output!r})"
    lines[0] = "import tests.docs.session as _session"  # the page's own title is there
    return "\n".join(lines) + "\n"


def on_one_node(code: str) -> str:
    """Give each group of the default size one node, because starting the nodes takes most of an example's time."""
    return _DEFAULT_SIZE.sub(r"\g<0>nodes=1, ", code)


def _compared(line: re.Match[str]) -> str:
    return f"{line['indent']}_session.printed({line['shown']!r}, {line['what']})"


def run(script: Path, text: str, patch: pytest.MonkeyPatch) -> None:
    """Save a program as ``script`` and run it as `python` would. Its folder is the reader's home.

    The Ray cluster of the tests stands for the one that the page begins.
    """
    script.write_text(text)
    patch.setattr(ray, "init", lambda *_, **__: None)
    patch.chdir(script.parent)
    for name, value in offline_environment(script.parent).items():
        patch.setenv(name, value)
    patch.syspath_prepend(str(script.parent))
    main = ModuleType("__main__")
    main.__file__ = str(script)
    patch.setitem(sys.modules, "__main__", main)
    before = set(sys.modules)
    _compared_lines.clear()
    try:
        exec(compile(text, str(script), "exec"), vars(main))
    finally:
        for name in set(sys.modules) - before:
            if str(getattr(sys.modules[name], "__file__", "")).startswith(str(script.parent)):
                del sys.modules[name]
    showing = {number for number, line in enumerate(text.splitlines(), 1) if "_session.printed(" in line}
    assert showing <= _compared_lines, f"these lines show output, but never ran: {sorted(showing - _compared_lines)}"


def write(name: str, text: str) -> None:
    Path(name).write_text(text)


def printed(shown: str, *what: object) -> None:
    """Stand in for a `print` whose comment shows its output. The whole output must match, so 1 does not pass for 10."""
    _compared_lines.add(sys._getframe(1).f_lineno)
    text = " ".join(map(str, what))
    assert _pattern(shown, numbers=True).fullmatch(text), f"the page shows {shown!r}, and this prints {text!r}"


def shell(command: str, shown: str) -> None:
    """Carry out a command of the page; ``shown`` is the output that the page has for it."""
    if command.startswith("ray start --head"):
        return
    words = shlex.split(command)
    ours = words[0] == "rayraft" and words[1] != "lock"  # its tables have figures of the moment
    status, output = _rayraft(words[1:]) if ours else _process(words)
    assert status == 0, f"`{command}` ended with {status}:\n{output}"
    assert matches(shown, output, numbers=not ours), f"the page shows for `{command}`\n{shown}\nand it prints\n{output}"


def _rayraft(arguments: list[str]) -> tuple[int, str]:
    """In this process, which is connected to Ray already."""
    from typer.testing import CliRunner

    from rayraft.cli import app

    result = CliRunner().invoke(app, arguments, env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
    return result.exit_code, result.output


def _process(words: list[str]) -> tuple[int, str]:
    if any(word.endswith(";") for word in words):
        words = ["sh", "-c", shlex.join(words).replace(";'", "';")]
    if words[0] == "python":
        words[0] = sys.executable
    if words[0] == "rayraft":
        words = [sys.executable, "-m", "rayraft.cli", *words[1:]]
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment["PYTHONUNBUFFERED"] = "1"  # as in a terminal, what a killed program has printed is not lost
    if ray.is_initialized():
        address = ray.get_runtime_context().gcs_address
        environment |= {"RAY_ADDRESS": address, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(TOKEN)}
    done = subprocess.run(words, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment)
    return done.returncode, done.stdout


def matches(shown: str, output: str, *, numbers: bool = True) -> bool:
    """Whether every line that is shown is in the output, in this order.

    Space between words may differ, and without ``numbers`` so may these; "..." stands for anything.
    """
    actual = iter(output.splitlines())
    wanted = [_pattern(line, numbers) for line in shown.splitlines() if line.strip()]
    return all(any(pattern.search(line) for line in actual) for pattern in wanted)


def _pattern(line: str, numbers: bool) -> re.Pattern[str]:
    text = "".join(_part(part) for part in re.split(r"(\.\.\.|\s+)", line.strip()))
    return re.compile(text if numbers else re.sub(r"\d(?:[\d,]|\\\.(?=\d))*", r"\\d[\\d,.]*", text))


def _part(part: str) -> str:
    if part == "...":
        return ".*"
    return r"\s+" if part.isspace() else re.escape(part)
