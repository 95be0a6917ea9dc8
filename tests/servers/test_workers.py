"""Workers of real servers use a gateway handle that was made before the fork. `Deployment.check` lists the checks."""

import json
import shlex
import shutil
import socket
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.servers.support import PROGRAMS, Deployment
from tests.support import HANG_TIMEOUT, run, until

pytestmark = pytest.mark.long
GRACEFUL = "--hook-master-start 'unix_signal:15 gracefully_kill_them_all'"


def cases(**transports_and_options: tuple[str, str]) -> pytest.MarkDecorator:
    """Run a test once for each keyword, with that transport and these options of the server."""
    values = [(transport, shlex.split(text)) for transport, text in transports_and_options.values()]
    return pytest.mark.parametrize(
        ("deployment", "options"), values, ids=[*transports_and_options], indirect=["deployment"]
    )


def check_web_server(deployment: Deployment, *command: str, may_stop: Callable[[], bool] = lambda: True) -> None:
    """``command`` ends with the option that takes the listening socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(4) as pool:
        address, descriptor = listener.getsockname(), listener.fileno()

        def request(job: str) -> None:
            with closing(HTTPConnection(*address, timeout=HANG_TIMEOUT)) as connection:
                connection.request("GET", f"/{job}")
                assert connection.getresponse().status == 200

        def stop() -> None:
            until(may_stop, "the workers to become idle")
            server.terminate()

        with deployment.running(*command, f"fd://{descriptor}", pass_fds=[descriptor]) as server:
            listener.close()  # so that requests fail at once if the server does
            deployment.check(lambda jobs: [*pool.map(request, jobs)], stop)


def find_uwsgi() -> str:
    """Return the build in this environment, because it must embed this version of Python."""
    return shutil.which("uwsgi", path=Path(sys.executable).parent) or pytest.skip("uWSGI is missing: pip install uwsgi")


@cases(prefork=("plain", ""), threads=("tls", "--threads 2"))
def test_uwsgi_workers_lose_no_write_and_get_their_own_replies(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)  # the absolute path may be too long for a Unix socket
    common = shlex.split("--master --processes 2 --need-app --module application:wsgi --stats stats.sock")
    common += shlex.split(GRACEFUL)

    def is_idle() -> bool:
        """uWSGI skips the exit handlers of a worker that it stops during a request."""
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as reply:
            connection.connect("stats.sock")
            return all(worker["status"] == "idle" and worker["accepting"] for worker in json.load(reply)["workers"])

    check_web_server(deployment, find_uwsgi(), *common, *options, "--http-socket", may_stop=is_idle)


def test_graceful_stop_does_not_abort_the_drain_of_a_uwsgi_worker_that_is_already_exiting() -> None:
    run("""
        import signal, sys, types
        from rayraft.client.process.process_exit import ExitStage, call_at_exit

        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 1)
        call_at_exit(ExitStage.DRAIN, lambda _: signal.raise_signal(signal.SIGHUP))
    """)


def test_pool_that_terminates_an_exiting_worker_does_not_abort_its_drain() -> None:
    run("""
        import os, signal, sys
        from rayraft.client.process.process_exit import ExitStage, call_at_exit

        reading, writing = os.pipe()

        def drain(event):
            signal.raise_signal(signal.SIGTERM)
            os.write(writing, b"drained")

        if os.fork() == 0:
            call_at_exit(ExitStage.DRAIN, drain)
            os._exit(0)
        os.close(writing)
        assert os.read(reading, 100) == b"drained"
    """)


@cases(gevent=("plain", "--worker-class gevent --preload"), recycling=("tls", "--max-requests 1 --preload"))
def test_gunicorn_workers_lose_no_write_and_get_their_own_replies(deployment: Deployment, options: list[str]) -> None:
    pytest.importorskip("gunicorn")
    if "gevent" in options:
        pytest.importorskip("gevent")
    check_web_server(deployment, sys.executable, "-m", "gunicorn", "application:wsgi", "-w2", *options, "--bind")


@cases(
    recycling=("plain", "--max-tasks-per-child 1"),
    killed=("plain", "--max-tasks-per-child 1 --include abrupt_exit"),
)
def test_celery_workers_lose_no_write_and_get_their_own_replies(
    deployment: Deployment, tmp_path: Path, options: list[str]
) -> None:
    celery = pytest.importorskip("celery")
    outbox, queue = tmp_path / "outbox", tmp_path / "queue"
    outbox.mkdir()
    queue.mkdir()
    folders = {"data_folder_in": outbox, "data_folder_out": outbox, "control_folder": tmp_path / "control"}
    command = "-m celery -A tasks worker --pool prefork --concurrency 2 --without-gossip --without-mingle"

    with celery.Celery(broker="filesystem://", broker_transport_options=folders, set_as_current=False) as producer:

        def submit(jobs: list[str]) -> None:
            for job in jobs:
                producer.send_task("run", [job])
            for message in [*outbox.iterdir()]:  # the worker must not see a file that is still being written
                message.rename(queue / message.name)

        def stop() -> None:
            """With this broker, Celery's shutdown kills the workers that it has respawned, even during a task."""
            until(deployment.workers_have_exited, "the workers to finish their tasks")
            worker.terminate()

        with deployment.running(sys.executable, *command.split(), *options) as worker:
            deployment.check(submit, stop)


@cases(pool=("plain", "pool fork"), executor=("plain", "executor forkserver"))
def test_child_processes_lose_no_write_and_get_their_own_replies(deployment: Deployment, options: list[str]) -> None:
    with deployment.running(sys.executable, PROGRAMS / "parent.py", *options, bufsize=0) as parent:
        deployment.check(lambda jobs: parent.stdin.write("\n".join([*jobs, ""]).encode()), parent.stdin.close)
