"""An application that connects and uses its handle at import time, before a server forks its workers."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import rayraft

CALLS = 10

kv = rayraft.connect(os.environ["KV_URL"])
increment = kv.increment  # a method that is bound before the fork
kv.put("imported", increment("imports"))
kv.get("imported")
for _ in range(50):
    increment.remote("warm-up")  # keeps the client's threads busy during the fork


def write_and_read(job: str, handle: Any) -> dict[str, Any]:
    """Make calls whose replies no other job could get, and return what was acknowledged."""
    written, amount = {}, int(job.rpartition("-")[2]) * 1000 + 1
    for number in range(1, CALLS + 1):
        key = f"{job}/{number}"
        replies = handle.put(key, key), handle.get(key), increment(job, amount), handle.get.remote(job).result()
        expected = None, key, amount * number, amount * number
        assert replies == expected, f"expected the replies {expected}, but got {replies}"
        written |= {key: key, job: amount * number}
    return written


def leave_pending(job: str, handle: Any) -> dict[str, Any]:
    """Send commands that `Outages` delays, and return what must be stored once this process has exited."""
    key = f"delayed/{os.getpid()}/{job}"
    for _ in range(CALLS):
        handle.increment.remote(key)
    return {key: CALLS}


def run(job: str, handle: Any = kv) -> None:
    """Run a job, and report on it in a file, which does not depend on the handle."""
    report: dict[str, Any] = {"pid": os.getpid(), "error": None}
    try:
        report["written"] = (leave_pending if job.startswith("pending") else write_and_read)(job, handle)
    except Exception as error:
        report["error"] = repr(error)
    Path(job).write_text(json.dumps(report))
    Path(job).rename(f"{job}.json")


def wsgi(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    run(environ["PATH_INFO"].lstrip("/"))
    start_response("200 OK", [("Content-Length", "0")])
    return []
