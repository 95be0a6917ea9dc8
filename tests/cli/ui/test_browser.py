"""`rayraft ui` on a Ray cluster, in a real browser."""

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from tests.cli.ui.browser import shown
from tests.support import until

pytestmark = pytest.mark.cluster
GROUP = "shown"


@pytest.fixture
def address(ray_cluster: None) -> Iterator[str]:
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


def get(address: str, path: str) -> Any:
    with urllib.request.urlopen(address + path) as answer:
        return json.load(answer)


def post(address: str, path: str, **action: Any) -> bytes:
    body = json.dumps({"group": GROUP, **action}).encode()
    with urllib.request.urlopen(urllib.request.Request(address + path, body)) as answer:
        return answer.read()


def told(address: str) -> dict[str, Any]:
    return next((each for each in get(address, "state")["groups"] if each["name"] == GROUP), {})


def test_web_ui_shows_a_group_and_acts_on_its_jobs_and_workflows(
    address: str, start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    coord = start_group(rayraft.Coordinator, GROUP, nodes=1)
    with rayraft.Lock(coord, "<b onclick=x>bold</b>"):
        until(lambda: told(address).get("places"))
        page = shown(f"{address}#{GROUP}", tmp_path)
    assert "Node 1 is the leader." in page
    assert "&lt;b onclick=x&gt;bold&lt;/b&gt;" in page
    assert "<b onclick" not in page
    until(lambda: "became the leader in term" in str(told(address).get("events")))
    check_failed_job_is_requeued(address, coord)
    check_stuck_workflow_shows_its_failing_step_and_is_cancelled(address, coord)


def check_failed_job_is_requeued(address: str, coord: rayraft.Handle) -> None:
    queue = rayraft.Queue(coord, "mail", attempts=1)
    queue.put("letter", id="first")
    with pytest.raises(OSError, match="no stamp"), queue.take():
        raise OSError("no stamp")
    [job] = until(lambda: told(address).get("failed"))
    assert post(address, "change", place=job["place"], order="retry", id=job["id"]) == b"queue/mail first requeued"
    assert queue.qsize() == 1


def check_stuck_workflow_shows_its_failing_step_and_is_cancelled(address: str, coord: rayraft.Handle) -> None:
    @rayraft.step(retries=1, interval_seconds=600)
    def charge() -> None:
        raise OSError("no route")

    run = rayraft.Flow(coord, "order", lambda: charge.remote().result()).start()
    until(lambda: [row for row in told(address).get("runs", ()) if "charge" in str(row["waits"])])
    [step] = get(address, f"steps?group={GROUP}&id=%22order%22")["in_flight"]
    assert (step["attempt"], "no route" in step["error"]) == (1, True)
    assert [row["run"] for row in get(address, f"runs?group={GROUP}&unfinished=true")["runs"]] == ["order"]
    assert post(address, "cancel", id='"order"') == b"'order' cancelled"
    assert run.status()["state"] == "cancelled"
