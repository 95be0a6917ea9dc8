"""The command line: its output and its errors."""

import contextlib
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

import rayraft
from rayraft import cli
from rayraft.bench.plan import Plan
from rayraft.bench.report.report import Report
from rayraft.bench.sections.index import SECTIONS
from rayraft.cli import all_commands
from rayraft.errors import NoQuorum
from rayraft.ray.spec import NodeState
from tests.bench.support import kills
from tests.cli.support import FakeCluster, invoke, ledger, no_ray, replica, report

__all__ = ["ledger", "no_ray"]  # fixtures


def commands(group: Any, path: str = "") -> Iterator[str]:
    for name, command in group.commands.items():
        yield f"{path}{name}"
        if hasattr(command, "commands"):
            yield from commands(command, f"{name} ")


COMMANDS = list(commands(all_commands()))

# --- help, version, options -------------------------------------------------------------------------------------------


def test_version_option_prints_the_package_version() -> None:
    result = invoke("--version")
    assert result.exit_code == 0
    assert result.output == f"rayraft {rayraft.__version__}\n"


FLAGS = [
    ("simulate", "--sharded", "--spread"),
    ("simulate", "--trace", "--story"),
    ("skip ledger", "--allow-acknowledged", "--although-answered"),
    ("skip ledger", "--ignore-unreachable", "--without-absent"),
    ("upgrade ledger shop:Shop", "--ignore-unreachable", "--without-absent"),
    ("call ledger put_many", "--chunked", "--in-parts"),
]


@pytest.mark.long
@pytest.mark.parametrize(("line", "flag", "removed"), FLAGS)
def test_flag_has_one_name_and_its_removed_name_is_a_usage_error(line: str, flag: str, removed: str) -> None:
    name, *arguments = line.split()
    command = all_commands().commands[name]
    parameter = flag.removeprefix("--").replace("-", "_")
    for options in ([], [flag]):
        assert command.make_context(name, [*arguments, *options]).params[parameter] is bool(options)
    assert next(each.opts for each in command.params if each.name == parameter) == [flag]
    assert invoke(name, *arguments, removed).exit_code == 2


def test_error_messages_show_python_arguments_as_cli_flags_only_if_the_command_has_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise NoQuorum("pass ignore_unreachable=True or allow_acknowledged=True, not chunked=True")

    monkeypatch.setattr(cli.repair, "ray_session", fail)
    assert invoke("skip", "kv").stderr == "error: pass --ignore-unreachable or --allow-acknowledged, not chunked=True\n"


def test_help_lists_the_main_commands() -> None:
    result = invoke("--help")
    assert result.exit_code == 0
    for command in ("demo", "bench", "check-history", "list", "status", "snapshot", "shutdown"):
        assert command in result.output


@pytest.mark.parametrize("line", [*(f"{command} --help" for command in COMMANDS), "bench --help-all"])
def test_the_help_of_every_command_fits_a_terminal(line: str) -> None:
    result = CliRunner().invoke(cli.app, line.split(), env={"COLUMNS": "80", "NO_COLOR": "1"})
    assert result.exit_code == 0
    assert "Exit code: 0" in result.output
    cut = [line for line in result.output.splitlines() if len(line) > 80 or ("…" in line and "node-2, …" not in line)]
    assert not cut


def test_bench_help_lists_the_main_options_and_sections_and_help_all_the_rest() -> None:
    def listed(option: str) -> set[str]:
        shown = CliRunner().invoke(cli.app, ["bench", option], env={"COLUMNS": "200", "NO_COLOR": "1"}).output
        return {line.removeprefix("│").split()[0] for line in shown.splitlines() if line[1:4].strip()}

    options = {each.opts[0] for each in all_commands().commands["bench"].params if not each.hidden}
    sections = {*SECTIONS}
    assert options | sections <= listed("--help-all")
    short = listed("--help")
    assert (len(short & options - {"--help-all"}), len(short & sections)) == (15, 11)
    assert "--help-all" in short


def test_the_help_of_the_bench_describes_each_section() -> None:
    lines = [line.split() for line in invoke("bench", "--help-all").output.splitlines()]
    for section in SECTIONS:
        assert any(words[:1] == [section] and len(words) > 2 for words in lines), section


@pytest.mark.parametrize("command", ["demo", "bench", "list", "status", "snapshot", "shutdown"])
def test_cluster_commands_have_an_address_option(command: str) -> None:
    result = invoke(command, "--help")
    assert result.exit_code == 0
    assert "--address" in result.output


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["demo", "--nodes", "4"], "an even number adds no fault tolerance"),
        (["demo", "--workload", "Z"], "'Z' is not one of"),
        (["demo", "--seconds", "0"], "'--seconds': .*(greater than or equal to |>=)1"),  # Typer's wording varies
        (["bench", "--value-size", "8"], "'--value-size': .*(greater than or equal to |>=)16"),
        (["bench", "--only", "batched,speed"], "unknown section speed: choose from sequential, reads, open-loop"),
        (["bench", "--only", ""], "no section"),
        (["bench", "--workload", "A,Z"], "unknown workload 'Z': choose from A, B, C, D"),
        (["bench", "--no-such-option"], "No such option"),
        (["status"], "Missing argument"),
        (["reshard", "kv#1", "3"], "'kv#1' is a single shard of a sharded object: use 'kv' instead"),
        (["nonsense"], "No such command"),
    ],
)
def test_invalid_options_exit_with_status_2_and_no_traceback(no_ray: None, arguments: list[str], problem: str) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert re.search(problem, " ".join(result.output.split()))
    assert "Traceback" not in result.output


# --- groups -----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("ledger")
def test_status_table_shows_roles_errors_and_supervisor_notes() -> None:
    result = invoke("status", "ledger")
    assert result.exit_code == 0
    for word in ("leader", "follower", "failed", "no answer", "data/node-2", "64.0 MiB", "somewhere"):
        assert word in result.output
    assert "node 3: entry 5 fails its checksum" in result.output
    assert "machine-4" in result.output  # from the others, because it does not answer
    assert "supervisor: node 3 is damaged, and is replaced in 9 s" in result.output


@pytest.mark.usefixtures("ledger")
def test_status_fits_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.util.console.NON_TERMINAL_WIDTH", 80)
    output = invoke("status", "ledger").output
    assert "follower" in output
    assert "…" not in output


@pytest.mark.usefixtures("ledger")
def test_status_json_has_the_state_lag_and_machine_of_each_node() -> None:
    result = invoke("status", "ledger", "--json")
    assert result.exit_code == 0
    found = json.loads(result.output)
    assert found["group"] == "ledger"
    assert [node["state"] for node in found["nodes"]] == ["running", "running", "failed", "no answer"]
    assert [node["lag"] for node in found["nodes"]] == [0, 15, None, None]
    assert found["nodes"][0] | {"role": "leader", "term": 7, "commit": 90, "pid": 101, "nice": -5} == found["nodes"][0]
    assert found["nodes"][2]["error"] == "entry 5 fails its checksum"
    assert [node["machine"] for node in found["nodes"]] == ["machine-1", "machine-2", "machine-3", "machine-4"]
    assert found["supervisor"]["notes"] == ["node 3 is damaged, and is replaced in 9 s"]


@pytest.mark.usefixtures("ledger")
def test_list_prints_the_running_groups_as_text_or_json() -> None:
    assert json.loads(invoke("list", "--json").output) == {"ledger": [1, 2, 3]}
    assert "ledger" in invoke("list").output


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize("command", ["snapshot", "shutdown"])
def test_snapshot_and_shutdown_succeed_and_print_the_group_name(command: str) -> None:
    result = invoke(command, "ledger")
    assert result.exit_code == 0
    assert "ledger" in result.output


@pytest.mark.usefixtures("ledger")
def test_snapshot_command_reports_failed_nodes_and_exits_1_if_all_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeCluster, "failed", {2: "no answer", 4: "it is still saving its state"})
    result = invoke("snapshot", "ledger")
    assert result.exit_code == 0
    assert "node 2 did not take a snapshot: no answer" in result.output
    assert "ledger: took a snapshot on nodes 1, 3" in result.output
    monkeypatch.setattr(FakeCluster, "failed", dict.fromkeys(FakeCluster.nodes, "no answer"))
    result = invoke("snapshot", "ledger")
    assert result.exit_code == 1
    assert "took a snapshot" not in result.output


@pytest.mark.usefixtures("ledger")
def test_status_shows_members_without_an_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    found = {1: report(1, NodeState.RUNNING, None, replica("leader", 9, 9))}
    monkeypatch.setattr(FakeCluster, "status", lambda self: found)
    rows = json.loads(invoke("status", "ledger", "--json").output)["nodes"]
    assert [(row["node"], row["state"]) for row in rows] == [(1, "running"), (2, "no actor"), (3, "no actor")]
    assert "node 2: this member has no actor" in invoke("status", "ledger").output


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize("command", ["status", "snapshot", "shutdown"])
def test_unknown_group_prints_a_one_line_error_to_stderr(command: str) -> None:
    result = invoke(command, "nobody")
    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr == "error: no group 'nobody' is running in this Ray cluster (running: ledger)\n"


def test_sigterm_runs_cleanup_before_the_command_exits() -> None:
    program = (
        "import time, rayraft.cli.common as common\n"
        "@common.app.command()\n"
        "def linger():\n"
        "    try:\n"
        "        print('begun', flush=True)\n"
        # A signal that arrives just before a sleep is handled only after it, which is common on Python 3.14.
        "        for _ in range(6000): time.sleep(0.1)\n"
        "    finally:\n"
        "        print('tidied away', flush=True)\n"
        "common.app(['linger'])\n"
    )
    command = [sys.executable, "-c", "import rayraft.cli\n" + program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "begun\n"
        process.terminate()
        assert process.stdout.read() == "tidied away\n"
    assert process.returncode == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("bad_syntax:Shop", "SyntaxError"),
        ("bad_import:Shop", "ZeroDivisionError"),
        ("..bad_import:Shop", "TypeError"),
        ("nowhere:Shop", "ModuleNotFoundError"),
    ],
)
def test_upgrade_prints_a_one_line_error_for_an_unimportable_module(
    name: str, reason: str, no_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bad_syntax.py").write_text("def :\n")
    (tmp_path / "bad_import.py").write_text("1 / 0\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    result = invoke("upgrade", "ledger", name)
    assert result.exit_code == 2
    assert f"error: cannot import '{name}' ({reason}" in result.stderr
    assert len(result.stderr.splitlines()) == 1


def test_semaphore_without_holders_is_shown_as_free() -> None:
    """It is listed although nobody uses it, once it was resized."""
    assert cli.coordination._describe_coordination_primitive({"size": 6, "holding": [], "waiting": []}) == "free"


def test_error_message_rewrites_python_arguments_as_cli_options(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise NoQuorum("allow_downtime=True does it; see start(..., upgrade=True), ray.init(address=...)")

    monkeypatch.setattr(cli.operations, "ray_session", fail)
    result = invoke("restart", "kv")
    assert result.stderr == "error: --allow-downtime does it; see start(..., upgrade=True), --address\n"


# --- bench ------------------------------------------------------------------------------------------------------------


def test_bench_validates_outputs_and_options_before_measuring(
    tmp_path: Path, no_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An error after twenty minutes of measuring would be too late."""
    (tmp_path / "file").write_text("")
    result = invoke("bench", "--json", str(tmp_path / "file" / "a.json"))
    assert result.exit_code == 2
    assert "cannot write the report to" in " ".join(result.output.split())
    result = invoke("bench", "--only", "threads", "--records", "10")
    assert result.exit_code == 2
    assert "section threads: 64 writers need at least 64 records, not 10" in " ".join(result.output.split())
    monkeypatch.setattr("rayraft.bench.outputs.find_spec", lambda name: None)
    result = invoke("bench", "--html", str(tmp_path / "out"))
    assert result.exit_code == 2
    assert "'rayraft[plot]'" in " ".join(result.output.split())


def test_bench_saves_a_partial_report_if_the_run_fails(
    tmp_path: Path, no_ray: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(
        plan: Plan, names: list[str], console: object, repeats: int, report: Report, *_: object, **__: object
    ) -> None:
        report.add(0, "failover", kills(0.1, 0.1))
        report.ended_early = "in section memory: NoQuorum: nobody leads"
        raise NoQuorum("nobody leads")

    monkeypatch.setattr("rayraft.cli.lab.bench.run_sections", run)
    monkeypatch.setattr("rayraft.cli.lab.bench.bench_session", lambda *_: contextlib.nullcontext(Console()))
    file = tmp_path / "new" / "bench.json"
    result = invoke("bench", "--only", "failover,memory", "--json", str(file))
    assert result.exit_code != 0
    assert "nobody leads" in result.output
    assert json.loads(file.read_text())["figures"]["failover.downtime.p50"]["median"] == pytest.approx(0.1)

    monkeypatch.setattr(Report, "save", lambda self, path: (_ for _ in ()).throw(OSError("no room")))
    result = invoke("bench", "--only", "failover,memory", "--json", str(file))
    assert "the report could not be written either: no room" in " ".join(result.output.split())
    assert "nobody leads" in result.output


@pytest.mark.usefixtures("ray_cluster")
def test_bench_runs_the_selected_section_and_writes_a_json_report(tmp_path: Path) -> None:
    file = tmp_path / "bench.json"
    sizes = ["--nodes", "1", "--records", "100", "--seconds", "1", "--clients", "1", "--workload", "f"]
    result = invoke("bench", "--only", "ycsb", *sizes, "--no-fsync", "--json", str(file))
    assert result.exit_code == 0, result.output
    assert "fsync OFF" in result.output

    found = json.loads(file.read_text())
    assert found["settings"]["settings"]["fsync"] is False
    assert found["surroundings"]["rayraft"] == rayraft.__version__
    [measured] = found["repeats"]
    assert list(measured) == ["ycsb"]
    row = measured["ycsb"]["rows"]["F"]
    assert set(row["latency"]) == {"read", "read-modify-write"}
    assert row["verification"]["lost"] == 0
    assert row["commands"] > 0


# --- histories --------------------------------------------------------------------------------------------------------

JEPSEN = """INFO  jepsen.util - 0 :invoke :write 1
INFO  jepsen.util - 0 :ok :write 1
INFO  jepsen.util - 1 :invoke :read nil
INFO  jepsen.util - 1 :ok :read 1
"""
STRINGS = """{:process 0, :type :invoke, :f :append, :key "[a]", :value "x"}
{:process 0, :type :ok, :f :append, :key "[a]", :value "x"}
{:process 0, :type :invoke, :f :get, :key "[a]", :value nil}
{:process 0, :type :ok, :f :get, :key "[a]", :value "xx"}
"""


@pytest.fixture
def histories(tmp_path: Path) -> dict[str, str]:
    """Return a file of each kind by name. In `crowd` two writes are equal, so every order must be tried."""
    crowd = [f"INFO  jepsen.util - {client} :invoke :write {client // 2}" for client in range(20)]
    crowd += [f"INFO  jepsen.util - {client} :ok :write {client // 2}" for client in range(20)]
    crowd += ["INFO  jepsen.util - 0 :invoke :read nil", "INFO  jepsen.util - 0 :ok :read 99"]
    broken = JEPSEN + "INFO  jepsen.util - 0 :invoke :write"
    texts = {"good": JEPSEN, "bad": STRINGS, "crowd": "\n".join(crowd), "broken": broken}
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    return {name: str(tmp_path / name) for name in texts}


def test_check_history_exits_0_for_a_linearizable_history(histories: dict[str, str]) -> None:
    result = invoke("check-history", histories["good"])
    assert result.exit_code == 0
    assert f"{histories['good']}: linearizable: yes (register, 2 operations, 1 keys, " in result.output


def test_check_history_exits_1_and_explains_a_violation(histories: dict[str, str]) -> None:
    result = invoke("check-history", histories["good"], histories["bad"])
    assert result.exit_code == 1
    assert "linearizable: yes (register" in result.output
    assert "linearizable: no (text, 2 operations, 1 keys, " in result.output
    assert "key '[a]': client 0: read => 'xx'  [3 .. 4]\n  cannot be linearized; expected 'x'\n" in result.output


def test_check_history_exits_2_for_an_undecided_history(histories: dict[str, str]) -> None:
    result = invoke("check-history", histories["crowd"], "--steps", "1000")
    assert result.exit_code == 2
    assert "linearizable: undecided (register, 21 operations, 1 keys, " in result.output
    assert "the search reached its limits" in result.output


def test_check_history_reports_an_unreadable_file_and_checks_the_rest(
    histories: dict[str, str], tmp_path: Path
) -> None:
    result = invoke("check-history", histories["broken"], histories["good"])
    assert result.exit_code == 2
    assert "error: broken, line 5: expected a process, a type, a function and a value" in result.output
    assert "linearizable: yes" in result.output  # the others are checked all the same
    assert invoke("check-history", histories["broken"], histories["bad"]).exit_code == 1
    assert invoke("check-history", str(tmp_path / "absent")).exit_code == 2
    assert invoke("check-history").exit_code == 2
