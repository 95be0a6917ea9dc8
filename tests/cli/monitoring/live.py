"""A Ray cluster whose metrics a Prometheus reads, for `test_prometheus`: run as a program, it prints what it has seen.

The alerts wait for seconds here, not for minutes.
"""

import json
import re
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import ray

import rayraft
from rayraft.cli.monitoring import alerts
from rayraft.cli.monitoring.dashboard import PANELS
from rayraft.lab.ports import reserve_port

WAIT_TIMEOUT = 120.0


def until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not (found := condition()) and time.monotonic() < deadline:
        time.sleep(0.5)
    return found


class Prometheus:
    def __init__(self, home: Path, session: Path) -> None:
        (home / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 1s", alerts()))
        found = session.parent / "prom_metrics_service_discovery.json"
        token = Path.home() / ".ray" / "auth_token"
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [
                {
                    "job_name": "ray",
                    # Ray changes the file behind a link, where Prometheus does not notice it.
                    "file_sd_configs": [{"files": [str(found)], "refresh_interval": "1s"}],
                    **({"authorization": {"credentials_file": str(token)}} if token.exists() else {}),
                }
            ],
        }
        (home / "prometheus.yml").write_text(json.dumps(config))  # which is YAML, too
        self._address = f"127.0.0.1:{reserve_port()}"
        options = [f"--config.file={home}/prometheus.yml", f"--storage.tsdb.path={home}/tsdb"]
        self.process = subprocess.Popen(
            ["prometheus", *options, f"--web.listen-address={self._address}"], stderr=(home / "log").open("w")
        )

    def _get(self, path: str) -> Any:
        try:
            with urllib.request.urlopen(f"http://{self._address}/api/v1/{path}") as answer:
                return json.load(answer)["data"]
        except OSError:  # it is starting
            return {"result": [], "alerts": []}

    def answers(self, query: str) -> bool:
        query = query.replace("$group", ".*").replace("$__rate_interval", "1m")
        return bool(self._get("query?" + urllib.parse.urlencode({"query": query}))["result"])

    def firing(self) -> set[str]:
        return {alert["labels"]["alertname"] for alert in self._get("alerts")["alerts"] if alert["state"] == "firing"}


def main(home: Path) -> None:
    # The dashboard writes the file through which Prometheus finds the machines.
    context = ray.init(address="local", num_cpus=4, include_dashboard=True, dashboard_port=0, log_to_driver=False)
    prometheus = Prometheus(home, Path(context.address_info["session_dir"]))
    seen: dict[str, Any] = {}
    try:
        kv = rayraft.start(rayraft.KeyValue, name="kv", data_dir=home / "data", allow_colocated=True)

        def empty() -> list[str]:
            for number in range(10):
                kv.put("key", number)
                kv.get("key")
            panels = [panel for panel in PANELS if "rayraft_archive_" not in panel.query]  # this group has no archive
            return [panel.title for panel in panels if not prometheus.answers(panel.query)]

        until(lambda: not empty())
        seen["panels without data"] = empty()
        # Nodes export their first metrics seconds apart, and each counts as down until it does.
        assert until(lambda: prometheus.answers("count(max by (node) (ray_rayraft_members)) == 3"))
        until(lambda: "RayraftNodeDown" not in prometheus.firing())
        seen["alerts"] = sorted(prometheus.firing())
        shutdown = ["shutdown", "kv", "--address", context.address_info["gcs_address"]]
        subprocess.run([sys.executable, "-m", "rayraft.cli", *shutdown], check=True)
        assert until(lambda: prometheus.answers('max_over_time(ray_rayraft_shut_down{group="kv"}[10m])'))
    finally:
        prometheus.process.terminate()
        prometheus.process.wait()
        ray.shutdown()
    print(json.dumps(seen))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
