"""Forks Ray's workers from a server that has done their imports, which are nine tenths of a node's start.

The process that the raylet starts is only a stand-in: it passes its arguments and standard streams to a server, and
lives as long as the forked worker. Each environment has its own server, which ends with the raylet.

A fork cannot change its hash seed, so seeds are reduced to three. Consecutive nodes still differ, and a node keeps its
seed when it restarts. The raylet is also no ancestor of a fork. A test that needs that, exact seeds or a real start
uses the `real_workers` fixture.
"""

import fcntl
import json
import os
import socket
import sys
import zlib

SEED_COUNT = 3
POLL_SECONDS = 1.0  # how often a server looks whether its raylet has ended
MAX_REQUEST_BYTES = 1 << 20
STANDARD_STREAMS = [0, 1, 2]
PER_WORKER_VARIABLES = ("RAY_JOB_ID", "PYTHONHASHSEED")  # no import reads them


def stand_in_for_worker(directory: str) -> None:
    """Have a server fork this worker, and exit when it has ended."""
    with _connect(directory, _server_environment()) as connection:
        variables = {name: os.environ[name] for name in PER_WORKER_VARIABLES if name in os.environ}
        request = json.dumps([sys.argv, variables]).encode()
        socket.send_fds(connection, [request], STANDARD_STREAMS)
        connection.recv(1)  # the worker never sends, so this returns when it exits
    os._exit(0)


def _server_environment() -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if name not in PER_WORKER_VARIABLES}
    if seed := os.environ.get("PYTHONHASHSEED"):
        number = os.getpid() if seed == "random" else int(seed)
        environment["PYTHONHASHSEED"] = str(1 + number % SEED_COUNT)
    return environment


def _connect(directory: str, environment: dict[str, str]) -> socket.socket:
    identity = json.dumps([sys.executable, os.getcwd(), sorted(environment.items())])
    path = f"{directory}/{zlib.crc32(identity.encode()):x}"
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not os.path.exists(path):
            _start_server(path, environment)
    connection.connect(path)
    return connection


def _start_server(path: str, environment: dict[str, str]) -> None:
    """The socket listens before the server has started, so that other workers can queue."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen(socket.SOMAXCONN)
        listener.set_inheritable(True)
        command = [sys.executable, __file__, sys.argv[0], str(listener.fileno())]
        os.posix_spawn(sys.executable, command, environment, setpgroup=0)  # Ray kills a worker's process group


def _serve(worker_script: str, listener: socket.socket) -> None:
    import gc
    import runpy
    import select
    import signal

    sys.path[0] = os.path.dirname(worker_script)
    runpy.run_path(worker_script, run_name="only_imports")
    if "PYTHONHASHSEED" in os.environ:  # only nodes have one
        import rayraft.ray.process.service  # noqa: F401
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    while os.path.exists(f"/proc/{os.environ['RAY_RAYLET_PID']}"):
        has_request, _, _ = select.select([listener], [], [], POLL_SECONDS)
        if not has_request:
            continue
        connection = listener.accept()[0].detach()
        with socket.socket(fileno=os.dup(connection)) as reader:
            request, streams, _, _ = socket.recv_fds(reader, MAX_REQUEST_BYTES, len(STANDARD_STREAMS))
        if request and os.fork() == 0:  # there is no request if Ray has already killed the stand-in
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _take_place_of_stand_in(connection, request, streams)
            runpy.run_path(worker_script, run_name="__main__")
            return
        for descriptor in (connection, *streams):
            os.close(descriptor)
    os._exit(0)


def _take_place_of_stand_in(connection: int, request: bytes, streams: list[int]) -> None:
    import signal

    os.setpgid(0, 0)
    for number, descriptor in zip(STANDARD_STREAMS, streams, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    # Ray may kill the stand-in. The kernel then kills the worker, because the connection becomes readable.
    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(connection, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)
    arguments, variables = json.loads(request)
    sys.argv[:] = arguments
    os.environ.update(variables)


if __name__ == "__main__":
    _serve(sys.argv[1], socket.socket(fileno=int(sys.argv[2])))
