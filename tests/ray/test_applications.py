"""rayraft inside a host program: web servers, their signals, and multiprocessing."""

import json
import multiprocessing
import os
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.lab.ports import reserve_port
from tests.coordination.support import solo
from tests.docs.pages import blocks
from tests.support import until

Start = Callable[..., rayraft.Handle]
PAGE = Path(__file__).parents[2] / "docs/getting-started/clients.md"
FILES = {block.title: block.text.replace('"stats"', '"visits"') for block in blocks(PAGE) if block.title}
SERVERS = [line for block in blocks(PAGE) if block.language == "sh" for line in block.text.splitlines()]
WAIT_TIMEOUT = 120.0


def in_the_cluster() -> dict[str, str]:
    return {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}


@pytest.fixture(scope="module")
def visits(start_shared: Start) -> rayraft.Handle:
    """Return the group of the manual's examples. Each test uses keys of its own."""
    return start_shared(rayraft.KeyValue, "visits", nodes=1)


HOST = """
    import faulthandler, logging, os, signal, sys, threading
    import rayraft

    def state():
        root = logging.getLogger()
        return {
            "handlers": [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)],
            "hooks": [sys.excepthook, threading.excepthook, faulthandler.is_enabled()],
            "limits": [sys.getrecursionlimit(), sys.getswitchinterval(), threading.stack_size(), os.nice(0)],
            "logging": [root.level, [*root.handlers], logging.getLogger("ray").level],
            **os.environ,
        }

    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    logging.getLogger("ray").setLevel(logging.WARNING)
    before = state()
    connect = lambda: rayraft.connect("visits").put(sys.argv[1], "serving")
    if sys.argv[1] == "main":
        connect()
    else:
        threads = [threading.Thread(target=connect) for _ in range(3)]
        [thread.start() for thread in threads], [thread.join() for thread in threads]
    after = state()
    assert not (changed := [name for name in before | after if before.get(name) != after.get(name)]), changed
    os.kill(os.getpid(), signal.SIGTERM)
    assert stopped.wait(60)
    rayraft.connect("visits").put(sys.argv[1], "finished")
"""


@pytest.mark.parametrize("thread", ["main", "others"])
def test_connect_has_no_side_effects_on_the_host_process(visits: rayraft.Handle, thread: str) -> None:
    environment = {name: value for name, value in in_the_cluster().items() if name != "PYTHONBREAKPOINT"}
    command = [sys.executable, "-c", textwrap.dedent(HOST), thread]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "SIGTERM received" not in done.stderr
    assert "Traceback" not in done.stderr
    assert visits.get(thread) == "finished"


def test_importing_does_not_change_what_pickle_does() -> None:
    program = (
        "import functools, pickle, rayraft\n@functools.cache\ndef f(): ...\nassert pickle.loads(pickle.dumps(f)) is f"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_signal_handler_that_interrupts_a_call_cannot_deadlock(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals: list[str] = []

    def handler(*_: object) -> None:
        with pytest.raises(rayraft.BadCall) as refused:
            kv.put("state", "stopping")
        refusals.append(str(refused.value))

    with solo(rayraft.KeyValue, "kv") as group, group.connect() as kv:
        kv.put("state", "serving")
        submit, before = group.submit, signal.signal(signal.SIGUSR1, handler)
        with monkeypatch.context() as patch:
            patch.setattr(group, "submit", lambda *request: signal.raise_signal(signal.SIGUSR1) or submit(*request))
            try:
                assert kv.increment("n") == 1
            finally:
                signal.signal(signal.SIGUSR1, before)
        assert kv.get("state") == "serving"
    assert "Set a flag" in refusals[0]


def count_done(kv: rayraft.Handle) -> Any:
    return kv.increment("done")


def test_spawned_child_process_connects_through_a_pickled_handle(
    visits: rayraft.Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "local")  # it names no cluster, so only the handle can
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert [pool.submit(count_done, visits).result(WAIT_TIMEOUT) for _ in range(2)] == [1, 2]


# --- the examples of the manual ---------------------------------------------------------------------------------------

SLOW_ENDPOINT = """

@app.post("/slow")
async def slow() -> int:
    import asyncio

    await app.state.visits.put.remote("slow", "begun")
    while await app.state.visits.get.remote("slow") != "go on":
        await asyncio.sleep(0.01)
    return await app.state.visits.increment.remote("home")
"""


def post(port: int, path: str) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(
        urllib.request.Request(f"http://127.0.0.1:{port}{path}", method="POST"), timeout=WAIT_TIMEOUT
    ) as answer:
        return json.load(answer)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def serving(command: str, directory: Path, port: int) -> Iterator[subprocess.Popen[str]]:
    program, *arguments = shlex.split(command.replace("--workers 4", "--workers 1"))
    pytest.importorskip(program)
    arguments += ["--port", str(port)] if program == "uvicorn" else ["--bind", f"127.0.0.1:{port}"]
    with (directory / "log").open("w") as log:
        options = {"cwd": directory, "env": in_the_cluster(), "stderr": log, "start_new_session": True}
        with subprocess.Popen([sys.executable, "-m", program, *arguments], **options) as server:
            try:
                yield server
            finally:
                if server.poll() is None:
                    os.killpg(server.pid, signal.SIGKILL)


def test_uvicorn_finishes_its_request_after_sigterm(visits: rayraft.Handle, tmp_path: Path) -> None:
    port = reserve_port()
    (tmp_path / "web.py").write_text(FILES["web.py"] + SLOW_ENDPOINT)
    with serving(SERVERS[0], tmp_path, port) as server, ThreadPoolExecutor() as pool:
        until(lambda: listens(port) or server.poll() is not None, what="the server")
        assert post(port, "/visits/home") == 1
        slow = pool.submit(post, port, "/slow")
        until(lambda: visits.get("slow") == "begun", what="a request in flight")
        server.terminate()
        until(lambda: "Shutting down" in (tmp_path / "log").read_text(), what="the shutdown")
        visits.put("slow", "go on")
        assert slow.result() == 2
        assert server.wait(WAIT_TIMEOUT) in (0, -signal.SIGTERM)  # uvicorn raises the signal again when it is done
    assert "Application shutdown complete" in (tmp_path / "log").read_text()


@pytest.mark.usefixtures("visits")
def test_connecting_before_gunicorn_forks_logs_advice_to_use_the_post_fork_hook(tmp_path: Path) -> None:
    (tmp_path / "web.py").write_text(FILES["web.py"] + '\nearly = rayraft.connect("visits")\n')
    with serving(SERVERS[1], tmp_path, reserve_port()):
        until(lambda: "post_fork" in (tmp_path / "log").read_text(), what="the advice")


def test_ray_serve_example_app_counts_visits(visits: rayraft.Handle, tmp_path: Path) -> None:
    pytest.importorskip("ray.serve")
    port = reserve_port()
    driver = f"""
import urllib.request
serve.start(http_options={{"host": "127.0.0.1", "port": {port}}})
try:
    serve.run(app)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({{}}))
    assert [opener.open("http://127.0.0.1:{port}/home").read() for _ in range(2)] == [b"1", b"2"]
finally:
    serve.shutdown()
"""
    (program := tmp_path / "serving.py").write_text(FILES["serving.py"] + driver)
    subprocess.run([sys.executable, program], env=in_the_cluster(), check=True)
    assert visits.get("/home") == 2
