"""`rayraft monitoring` writes rules and a page that fit the metrics, and the rules say when something is wrong."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.cli.monitoring import alerts
from rayraft.cli.monitoring.dashboard import PANELS
from rayraft.ray.admin.shutdown_metric import SHUT_DOWN_DESCRIPTION, SHUT_DOWN_METRIC
from rayraft.ray.process.metrics import (
    ARCHIVE_GAUGES,
    COUNTERS,
    DURATION_HISTOGRAMS,
    FOLLOWER_LAG_METRIC,
    GAUGES,
    MACHINE_GAUGES,
    METHOD_COUNTERS,
    METHOD_LONGEST_DESCRIPTION,
    METHOD_LONGEST_METRIC,
)

pytestmark = pytest.mark.long

SCENARIOS = Path(__file__).with_name("scenarios.yml")
MANUAL = Path(__file__).parents[3] / "docs/operations/monitoring.md"
PROMTOOL = shutil.which("promtool")
REPORTED = {
    *GAUGES,
    *ARCHIVE_GAUGES,
    *MACHINE_GAUGES,
    SHUT_DOWN_METRIC,
    FOLLOWER_LAG_METRIC,
    *(f"{name}_total" for name in (*COUNTERS, *METHOD_COUNTERS)),
    *(f"{name}_{part}_total" for name in DURATION_HISTOGRAMS for part in ("bucket", "sum")),
}


@pytest.mark.parametrize("query", [alerts(), *(panel.query for panel in PANELS)])
def test_alerts_and_dashboard_panels_query_only_existing_metrics(query: str) -> None:
    asked = set(re.findall(r"\bray_(rayraft_\w+)", query))
    assert asked
    assert asked <= REPORTED


def told(tmp_path: Path, rules: str) -> subprocess.CompletedProcess[str]:
    if PROMTOOL is None:
        pytest.skip("needs promtool (Debian: prometheus)")
    (tmp_path / "alerts.yml").write_text(rules)
    shutil.copy(SCENARIOS, tmp_path)
    return subprocess.run([PROMTOOL, "test", "rules", SCENARIOS.name], cwd=tmp_path, text=True, capture_output=True)


def test_alert_rules_fire_and_resolve_in_promtool_scenarios(tmp_path: Path) -> None:
    done = told(tmp_path, alerts())
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("has_leader) == 0", "has_leader) == 2"),
        ("ray_rayraft_members) > count", "ray_rayraft_members) < count"),
        ("room_bytes == 0", "room_bytes == 1"),
        ("4 * 3600) < 0", "3600) < 0"),
        ("> 0.25", "> 25"),
        ("lag_seconds) > 60", "lag_seconds) > 0.5"),
        ("archive_failing == 1", "archive_failing == 0"),
        ("archive_fenced) == 1", "archive_fenced) == 2"),
        ("draining_machines) > 0", "draining_machines) > 1"),
        ("for: 1m", "for: 1s"),
    ],
)
def test_promtool_scenarios_fail_for_a_mutated_alert_rule(tmp_path: Path, right: str, wrong: str) -> None:
    assert right in alerts()
    assert told(tmp_path, alerts().replace(right, wrong)).returncode == 1


def test_each_dashboard_panel_computes_the_expected_value_for_a_known_load(tmp_path: Path) -> None:
    """Three nodes apply 10 requests a second. The leader, node 1, answers 4 reads a second, and node 2 one."""
    if PROMTOOL is None:
        pytest.skip("needs promtool (Debian: prometheus)")
    reported: dict[str, list[str]] = {
        "is_leader": ["1x60", "0x60", "0x60"],
        "members": ["3x60"] * 3,
        "term": ["1x27 3x32", "1x27 3x32", "1x60"],
        "commands_total": ["0+600x60"] * 3,
        "reads_total": ["0+240x60", "0+60x60", "0x60"],
        "method_seconds_total": ["0+24x60", "0+6x60", "0x60"],
        "open_requests": ["2x60", "0x60", "0x60"],
        "memory_bytes": ["5x60"] * 3,
        "disk_room_bytes": ["7x60"] * 3,
        "archive_lag_seconds": ["2x60", "0x60", "0x60"],
        "archive_backlog_bytes": ["9x60", "0x60", "0x60"],
        "archive_requests_total": ["0+60x60", "1x60", "1x60"],
    }
    series = [
        {"series": f'ray_rayraft_{name}{{group="kv", node="{node}"}}', "values": values}
        for name, nodes in reported.items()
        for node, values in enumerate(nodes, 1)
    ]
    series.append({"series": 'ray_rayraft_lag_entries{group="kv", node="1", peer="2"}', "values": "8x60"})
    series.append({"series": 'ray_rayraft_nodes_on_draining_machines{group="kv"}', "values": "2x60"})
    series.append({"series": 'ray_rayraft_nodes_on_lost_machines{group="kv"}', "values": "1x60"})
    for name, nodes in (("commit", "1"), ("sync", "123")):  # half of them take up to 1 ms, all up to 2 ms
        for node in nodes:
            for le, count in (("0.001", 300), ("0.002", 600), ("+Inf", 600)):
                labels = f'group="kv", node="{node}", le="{le}"'
                metric = f"ray_rayraft_{name}_seconds_bucket_total{{{labels}}}"
                series.append({"series": metric, "values": f"0+{count}x60"})
    expected = {
        "Leader": [1],
        "Nodes up": [3],
        "Elections (5 min)": [2],
        "Write requests": [10],
        "Read requests": [5],
        "Pending requests": [2],
        "Commit latency (p50)": [0.001],
        "Commit latency (p99)": [0.00198],
        "Time per method": [0.5],
        "Log sync latency (p99)": [0.00198] * 3,
        "Replication lag (log entries)": [8],
        "Memory": [5] * 3,
        "Free disk space": [7] * 3,
        "Archive lag": [2],
        "Archive backlog": [9],
        "Archive requests": [1],
        "Nodes on draining machines": [2],
        "Nodes on lost machines": [1],
    }
    assert [*expected] == [panel.title for panel in PANELS]
    wrong = {}
    for panel in PANELS:
        query = panel.query.replace("$group", "kv").replace("$__rate_interval", "5m")
        low, high = (
            f"{query} {sign} {expected[panel.title][0] + shift}" for sign, shift in ((">", -1e-6), ("<", 1e-6))
        )
        expression = f"count(({low}) and ({high}))"
        sample = {"labels": "{}", "value": len(expected[panel.title])}
        asked = [{"expr": expression, "eval_time": "30m", "exp_samples": [sample]}]
        scenario = {"evaluation_interval": "1m", "tests": [{"interval": "1m", "input_series": series}]}
        scenario["tests"][0]["promql_expr_test"] = asked  # type: ignore[index]
        (tmp_path / "scenario.yml").write_text(json.dumps(scenario))
        command = [PROMTOOL, "test", "rules", "scenario.yml"]
        done = subprocess.run(command, cwd=tmp_path, text=True, capture_output=True)
        if done.returncode:
            wrong[panel.title] = done.stdout + done.stderr
    assert not wrong


def test_monitoring_command_overwrites_edited_files_only_with_the_replace_flag(tmp_path: Path) -> None:
    directory = tmp_path / "new" / "monitoring"
    command = ["monitoring", str(directory)]
    assert CliRunner().invoke(app, command).exit_code == 0
    assert CliRunner().invoke(app, command).exit_code == 0
    page = json.loads((directory / "rayraft-grafana.json").read_text())
    assert [panel["title"] for panel in page["panels"]] == [panel.title for panel in PANELS]
    rules = directory / "rayraft-alerts.yml"
    rules.write_text("groups: []")
    assert CliRunner().invoke(app, command).exit_code == 2
    assert rules.read_text() == "groups: []"
    assert CliRunner().invoke(app, [*command, "--replace"]).exit_code == 0
    assert rules.read_text() == alerts()


def test_the_manual_names_all_metrics_and_alerts() -> None:
    page = MANUAL.read_text()
    rows = dict(re.findall(r"^\| `(\w+)` \| (.*) \|$", page, re.MULTILINE))
    texts = {f"ray_{name}": text for name, text in (GAUGES | ARCHIVE_GAUGES | MACHINE_GAUGES).items()}
    texts |= {f"ray_{name}_total": text for name, text in COUNTERS.items()}
    texts |= {f"ray_{name}_bucket_total": text for name, text in DURATION_HISTOGRAMS.items()}
    texts |= {f"ray_{name}_total": text for name, (_, text) in METHOD_COUNTERS.items()}
    texts[f"ray_{METHOD_LONGEST_METRIC}"] = METHOD_LONGEST_DESCRIPTION
    texts[f"ray_{SHUT_DOWN_METRIC}"] = SHUT_DOWN_DESCRIPTION
    assert texts.items() <= rows.items()
    assert {*re.findall(r"alert: (\w+)", alerts()), f"ray_{FOLLOWER_LAG_METRIC}"} == {*rows} - {*texts}
