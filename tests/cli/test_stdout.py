"""Standard output holds only a command's data, whatever else prints."""

import inspect
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from rayraft import cli
from rayraft.cli import common
from rayraft.cli.stdout import release_stdout
from tests.support import HANG_TIMEOUT

# Runs the CLI against a stand-in for Ray, which prints in every way that Ray or a user's module can.
NOISY_CLI = """
import atexit, collections, contextlib, ctypes, os, subprocess, sys, threading
from rayraft.cli import app, coordination, data

captured_early = sys.stdout

def make_noise():
    print("noise: print")
    print("noise: early stream", file=captured_early)
    os.write(1, b"noise: descriptor\\n")
    ctypes.CDLL(None).puts(b"noise: C")
    subprocess.run(["echo", "noise: child"])
    thread = threading.Thread(target=print, args=["noise: thread"])
    thread.start()
    thread.join()

class Store:
    def get_many(self, keys):
        return {"key": "é"}

@contextlib.contextmanager
def connected(*arguments):
    make_noise()
    yield Store()
    make_noise()

class Held(contextlib.nullcontext):
    fence = "1"
    def acquire(self, timeout):
        return self

data.connected = coordination.connected = connected
data._require_key_value_store = lambda handle: None
coordination.follow = lambda *_, **__: [collections.namedtuple("Change", "key")("key")]
coordination.Lock = lambda handle, name: Held()
sys.modules["rayraft.cli.guarded_job"].GuardedJob._stop_if_lock_lost = lambda *arguments: None
"""
AS_PROGRAM = "atexit.register(print, 'noise: exit'); app()"
SOURCES = ["print", "early stream", "descriptor", "C", "child", "thread", "exit"]


def run(*arguments: str, main: str = AS_PROGRAM, shell: str = "", **options: Any) -> subprocess.CompletedProcess[str]:
    command = ["sh", "-c", f'exec "$@" {shell}', "sh", sys.executable, "-c", NOISY_CLI + main, *arguments]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    return subprocess.run(command, encoding="utf-8", timeout=HANG_TIMEOUT, **options)


def leaf_commands(group: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from leaf_commands(command, f"{path}{name} ")
        else:
            yield path + name, command


def json_flag(command: Any) -> Any:
    return next((each for each in command.params if "--json" in each.opts and each.is_flag), None)


COMMANDS = dict(leaf_commands(cli.all_commands()))
JSON_COMMANDS = [name for name, command in COMMANDS.items() if json_flag(command)]
DATA_COMMANDS = [*cli.COMMANDS_BY_PANEL[common.HELP_PANEL_DATA]]


def test_commands_with_a_json_flag_are_found() -> None:
    assert {*DATA_COMMANDS, "list", "status", "events", "shutdown", "archive info"} <= {*JSON_COMMANDS}


@pytest.mark.parametrize(
    ("name", "as_json"), [*((name, True) for name in JSON_COMMANDS), *((name, False) for name in DATA_COMMANDS)]
)
def test_command_reserves_stdout_before_it_does_anything(
    name: str, as_json: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def first_step(options: object) -> None:
        print("noise")
        common.print_json([1], indent=None)
        raise typer.Exit

    monkeypatch.setattr(common, "_reject_misplaced_url", first_step)
    command = COMMANDS[name]
    callback = inspect.unwrap(command.callback, stop=lambda each: each.__code__.co_filename == common.__file__)
    try:
        with pytest.raises(typer.Exit):
            callback(**{json_flag(command).name: as_json})
    finally:
        release_stdout()
    assert tuple(capsys.readouterr()) == ("[1]\n", "noise\n")


def test_json_has_base64_for_bytes_and_no_nan_or_infinity(capsys: pytest.CaptureFixture[str]) -> None:
    common.print_json({"loss": [float("nan"), float("-inf"), 0.5], "raw": b"x"})
    assert json.loads(capsys.readouterr().out) == {"loss": ["nan", "-inf", 0.5], "raw": "eA=="}


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "output"),
    [
        (["get", "kv", "key", "--json"], '{"key": "key", "value": "\\u00e9"}\n'),
        (["get", "kv", "key"], "é\n"),
        (["lock", "locks", "name", "--", "echo", "job"], "job\n"),
    ],
)
def test_everything_but_the_data_goes_to_stderr(arguments: list[str], output: str) -> None:
    done = run(*arguments)
    assert (done.returncode, done.stdout) == (0, output), done.stderr
    assert set(done.stderr.splitlines()) == {f"noise: {source}" for source in SOURCES}


@pytest.mark.long
def test_program_that_runs_a_command_gets_its_stdout_back() -> None:
    main = "app(sys.argv[1:], standalone_mode=False); print('mine', flush=True); os.write(1, b'too'); os._exit(0)"
    assert run("get", "kv", "key", main=main).stdout == "é\nmine\ntoo"


@pytest.mark.long
@pytest.mark.parametrize(("command", "exit_code"), [("get", 1), ("watch", 0)])
def test_closed_pipe_ends_the_command_quietly(command: str, exit_code: int) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb"):
        done = run(command, "kv", "key", "--json", stdout=writer, env=os.environ | {"PYTHONDEVMODE": "1"})
    assert done.returncode == exit_code
    assert [line for line in done.stderr.splitlines() if not line.startswith("noise")] == []


@pytest.mark.long
def test_closed_stderr_discards_the_noise() -> None:
    done = run("get", "kv", "key", shell="2>&-")
    assert (done.returncode, done.stdout) == (0, "é\n")
