"""What a forked child inherits from a client process, and what happens to its commands when it exits."""

import os
import subprocess
import sys
import textwrap

import pytest

from tests.gateway.support import TOKEN, WAIT_TIMEOUT, Served

pytestmark = pytest.mark.long
PRELUDE = """
import faulthandler, gc, multiprocessing, os, pickle, signal, sys, traceback
import rayraft
from rayraft import connect

def in_child(work):
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
        return
    faulthandler.register(signal.SIGALRM, chain=True)
    signal.alarm(20)
    try:
        work()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)

def send(_=None):
    for _ in range(100):
        kv.increment.remote("n")
"""
CONNECT = "kv, coord = map(connect, sys.argv[1:])\n"
PATCH = "from gevent import monkey; monkey.patch_all()\n"
# As after a fork in C. A real one also leaves the GIL unusable if another thread is waiting for it.
WITHOUT_HANDLER = """
from rayraft.util import per_process as p
enter = p._enter_child
p._enter_child = lambda parent, may_inherit_ray: may_inherit_ray or enter(parent, may_inherit_ray=False)
"""
BY_PID = f"{WITHOUT_HANDLER}p._new_flag = p._PidFlag; p._current.flag = p._PidFlag()\n"
forks = pytest.mark.parametrize("setup", ["", WITHOUT_HANDLER, BY_PID], ids=["handler", "no-handler", "pid"])


def run(served: Served, *parts: str) -> None:
    program = served.token_file.with_name("program.py")
    program.write_text(PRELUDE + "".join(map(textwrap.dedent, parts)))
    environment = os.environ | {"RAYRAFT_TOKEN": TOKEN, "RAYRAFT_CA_FILE": str(served.files.ca)}
    command = [sys.executable, "-Wignore", "-Xfaulthandler", str(program), served.url(), served.url("coord")]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stderr


@forks
def test_inherited_handles_methods_batches_and_watches_reconnect(served: Served, setup: str) -> None:
    program = """
        increment, passed, batch = kv.increment, pickle.loads(pickle.dumps(kv)).increment, kv.batch()
        increment("n"), passed("n")
        changes = rayraft.watch(kv)
        assert changes.next().value == 2
        def send_batch():
            with batch:
                batch.increment("n")
        def watch():
            assert changes.next().value == 3
        def with_grandchild():
            increment("n"), in_child(send), increment("n")
        for work in (lambda: increment("n"), lambda: passed("n"), send_batch, watch, with_grandchild):
            in_child(work)
        in_child(kv.close), in_child(changes.close), watch()
        assert increment("n") == 108
        """
    run(served, setup, CONNECT, program)
    assert served.proxy.connections == 7, "one for each process that made a call; the parent's was never broken"


@forks
def test_child_neither_holds_nor_releases_what_its_parent_holds(served: Served, setup: str) -> None:
    program = """
        lock, other, jobs = rayraft.Lock(coord, "lock"), rayraft.Lock(coord, "other"), rayraft.Queue(coord, "jobs")
        jobs.put(1), jobs.put(2)
        held, job = lock.acquire(), jobs.take()
        def work():
            assert not job.done() and held.lost.is_set()
            held.release()
            assert lock.acquire(timeout=0) is None
            other.acquire()  # held until the child exits
            assert other.acquire(timeout=0) is None
            assert jobs.take().done()
        in_child(work), in_child(coord.close)
        assert lock.locked() and not other.locked() and not held.lost.is_set() and job.done()
        """
    run(served, setup, CONNECT, program)


@forks
def test_inherited_pending_result_fails_in_the_child_only(served: Served, setup: str) -> None:
    program = """
        def work():
            try:
                rayraft.get([pending]) if as_list else pending.result()
            except rayraft.ClientClosed as error:
                assert "only the parent" in str(error)
                kv.increment("n")
        with kv._access.current_client.lock:
            pending = kv.increment.remote("n")
            for as_list in (False, True):
                in_child(work)
            in_child(lambda: globals().pop("pending"))
        assert pending.result() == 3
        """
    run(served, setup, CONNECT, program)


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_workers_drain_their_commands(served: Served, method: str) -> None:
    program = f"""
        if __name__ == "__main__":
            from concurrent.futures import ProcessPoolExecutor
            context = multiprocessing.get_context({method!r})
            worker = context.Process(target=send)
            worker.start(), worker.join()
            with context.Pool(1) as pool:
                pool.apply(send)
            with ProcessPoolExecutor(1, context) as pool:
                pool.submit(send)
        """
    run(served, CONNECT, program)
    assert served.kv.get("n") == 300


def test_commands_of_a_later_exit_handler_are_drained(served: Served) -> None:
    run(served, "import atexit; atexit.register(send)\n", CONNECT)
    assert served.kv.get("n") == 100


def test_process_exits_and_reports_its_commands_if_a_thread_is_stuck_in_the_client(served: Served) -> None:
    program = """
        import logging, threading
        rayraft.client.client.LOCK_TIMEOUT_SECONDS = 0.01
        logging.basicConfig(filename=__file__ + ".log")
        held, stuck = rayraft.Lock(coord, "lock").acquire(), threading.Event()
        def block():
            with kv._access.current_client.lock, coord._access.current_client.lock:
                send(), stuck.set(), threading.Event().wait()
        threading.Thread(target=block, daemon=True).start()
        stuck.wait()
        """
    run(served, CONNECT, program)
    assert served.token_file.with_name("program.py.log").read_text().count("100 commands received no reply") == 1


@pytest.mark.parametrize(
    "steps",
    [
        "patch connect use",
        "connect patch use",
        "connect use patch use",
        "connect use fork patch use",
        "patch connect use fork use",
    ],
)
def test_gevent_may_patch_at_any_time(served: Served, steps: str) -> None:
    pytest.importorskip("gevent")
    code = {
        "patch": PATCH,
        "connect": CONNECT,
        "use": "with rayraft.Lock(coord, 'lock'): send(); kv.increment('n')\n",
        "fork": "if pid := os.fork(): status = os.waitpid(pid, 0)[1]; kv.get('n'); sys.exit(bool(status))\n"
        "signal.alarm(20)\n",
    }
    run(served, *(code[step] for step in steps.split()))
    assert served.kv.get("n") == 101 * steps.count("use")


def test_child_that_exits_while_it_dials_drains_without_starting_a_thread(served: Served) -> None:
    program = """
        import threading
        from rayraft.gateway import connection
        def refuse(_):
            raise RuntimeError("can't create new thread at interpreter shutdown")
        def work():
            exiting, dial = threading.Event(), connection.dial
            connection.dial = lambda *args, **kwargs: exiting.wait() and dial(*args, **kwargs)
            send()
            threading.Thread.start = refuse
            exiting.set()
        in_child(work)
        assert kv.get("n") == 100
    """
    run(served, CONNECT, program)
