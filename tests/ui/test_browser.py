"""`rayraft ui` in a real browser, while a leader is killed."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.ray.names import node_handle
from tests.support import until
from tests.ui.browser import shown

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def address(start_group: Callable[..., rayraft.Handle]) -> Iterator[str]:
    environment = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    command = [sys.executable, "-m", "rayraft.cli", "ui", "--no-browser", "--port", "0"]
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as served:
        assert served.stdout is not None
        yield served.stdout.readline().split()[0]
        served.send_signal(2)
        _, errors = served.communicate(timeout=60)
        assert (served.returncode, errors) == (0, "")


def told(address: str, group: str) -> dict[str, Any]:
    with urllib.request.urlopen(f"{address}state") as answer:
        groups = {each["name"]: each for each in json.load(answer)["groups"]}
    found: dict[str, Any] = groups.get(group, {"leader": None})
    return found


def test_web_ui_shows_the_new_leader_after_a_failover(
    address: str, start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    kv = start_group(rayraft.KeyValue, "seen")
    kv.put("a", 1)
    until(lambda: told(address, "seen")["leader"])
    leader = kv.cluster.leader()
    assert f"Node {leader} is the leader." in shown(f"{address}#seen", tmp_path)
    ray.kill(node_handle("seen", leader), no_restart=True)
    other = until(lambda: told(address, "seen")["leader"] not in (leader, None) and told(address, "seen")["leader"])
    until(lambda: f"node {other} became the leader" in str(told(address, "seen")["events"]))
    page = shown(f"{address}#seen", tmp_path)
    assert f"Node {other} is the leader." in page
    assert f"node {other} became the leader in term" in page


def test_web_ui_escapes_lock_names_and_requeues_a_failed_job(
    address: str, start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    coord = start_group(rayraft.Coordinator, "places", nodes=1)
    with rayraft.Lock(coord, "<b onclick=x>bold</b>"):
        until(lambda: told(address, "places").get("places"))
        page = shown(f"{address}#places", tmp_path)
    assert "&lt;b onclick=x&gt;bold&lt;/b&gt;" in page
    assert "<b onclick" not in page

    queue = rayraft.Queue(coord, "mail", attempts=1)
    queue.put("letter", id="first")
    with pytest.raises(OSError, match="no stamp"), queue.take():
        raise OSError("no stamp")
    [job] = until(lambda: told(address, "places")["failed"])
    key = re.findall(r'name="key" content="([^"]+)"', page)[0]
    order = json.dumps({"group": "places", "place": job["place"], "order": "retry", "id": job["id"]}).encode()
    with urllib.request.urlopen(urllib.request.Request(f"{address}change", order, {"X-Rayraft-Key": key})) as answer:
        assert answer.read() == b"queue/mail first requeued"
    assert queue.qsize() == 1


def test_web_ui_shows_the_failing_step_of_a_stuck_workflow_and_cancels_it(
    address: str, start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    @rayraft.step(retries=1, interval_seconds=600)
    def charge() -> None:
        raise OSError("no route")

    def get(path: str) -> Any:
        with urllib.request.urlopen(address + path) as answer:
            return json.load(answer)

    coord = start_group(rayraft.Coordinator, "stuck", nodes=1)
    run = rayraft.Flow(coord, "order", lambda: charge.remote().result()).start()
    until(lambda: [row for row in told(address, "stuck").get("runs", ()) if "charge" in str(row["waits"])])
    [step] = get("steps?group=stuck&id=%22order%22")["in_flight"]
    assert (step["attempt"], "no route" in step["error"]) == (1, True)
    assert [row["run"] for row in get("runs?group=stuck&unfinished=true")["runs"]] == ["order"]
    key = re.findall(r'name="key" content="([^"]+)"', shown(f"{address}#stuck", tmp_path))[0]
    action = json.dumps({"group": "stuck", "id": '"order"'}).encode()
    with urllib.request.urlopen(urllib.request.Request(f"{address}cancel", action, {"X-Rayraft-Key": key})) as answer:
        assert answer.read() == b"'order' cancelled"
    assert run.status()["state"] == "cancelled"
