"""A real S3 server on loopback, for tests, benchmarks and chaos runs: SeaweedFS."""

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from rayraft.errors import BadConfiguration
from rayraft.lab.janitor import Janitor
from rayraft.lab.ports import reserve_port
from rayraft.util.env_vars import preserve_env_vars

BINARY_VARIABLE = "RAYRAFT_WEED"
NOT_INSTALLED = f"SeaweedFS is not installed: put `weed` on the PATH, or set {BINARY_VARIABLE} to its location"
START_TIMEOUT_SECONDS = 90.0
HOST = "127.0.0.1"
SEAWEEDFS_LABEL = "SeaweedFS (S3) on loopback"
DIRECTORY_LABEL = "a local directory"  # the store of a run without the server
_SERVICES = ("master", "volume", "filer", "s3")


def find_weed() -> str | None:
    """Return the path of the SeaweedFS binary, or None if it is not installed."""
    return shutil.which(os.environ.get(BINARY_VARIABLE) or "weed")


class S3Server:
    """A server with one bucket. Its address, credentials and objects survive `stop` and `start`.

    A client needs only the variables in `env`. As a context manager, the server starts on entry and stops on exit.
    """

    def __init__(self, directory: Path, bucket: str = "rayraft") -> None:
        self.directory = directory
        self.bucket = bucket
        flags = [f"{service}.{port}" for service in _SERVICES for port in ("port", "port.grpc")]
        self._ports = {flag: reserve_port() for flag in flags}
        self._process: subprocess.Popen[bytes] | None = None
        self.endpoint = f"http://{HOST}:{self._ports['s3.port']}"
        self.env = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ENDPOINT_URL_S3": self.endpoint,  # takes precedence, so an inherited value must not remain
            "AWS_ACCESS_KEY_ID": secrets.token_hex(10).upper(),
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(20),
            "AWS_REGION": "us-east-1",
        }

    def url(self, prefix: str = "") -> str:
        return f"s3://{self.bucket}/{prefix}".rstrip("/")

    def start(self) -> None:
        """Start the server unless it is running, and wait until it serves requests, which takes about 17 s."""
        if self._process is not None:
            return
        if (binary := find_weed()) is None:
            raise BadConfiguration(NOT_INSTALLED)
        self.directory.mkdir(parents=True, exist_ok=True)
        keys = {"accessKey": self.env["AWS_ACCESS_KEY_ID"], "secretKey": self.env["AWS_SECRET_ACCESS_KEY"]}
        identity = {"name": "rayraft", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
        (self.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        command = [
            *(binary, "-logtostderr", "server", "-s3", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false"),
            *("-dir=.", "-s3.config=s3.json", "-s3.port.iceberg=0", "-filer.localSocket=filer.sock"),
            *("-s3.localSocket=s3.sock", "-volume.max=1000", "-master.volumeSizeLimitMB=1024"),
            *("-volume.minFreeSpace=0", "-volume.preStopSeconds=0"),
            *(f"-{flag}={port}" for flag, port in self._ports.items()),
        ]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        self._janitor = Janitor()
        self._janitor.run_if_orphaned(["rm", "-f", *self._socket_paths()])
        with open(self.directory / "server.log", "ab") as log:
            self._process = subprocess.Popen(
                command, cwd=self.directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            self._janitor.signal_if_orphaned(self._process.pid, signal.SIGKILL)
            self._wait_until_ready(self._process)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Kill the server. Clients see refused connections until the next `start`."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            for path in self._socket_paths():
                Path(path).unlink(missing_ok=True)
            self._janitor.close()

    def _socket_paths(self) -> list[str]:
        """Return the sockets that SeaweedFS creates in a fixed place."""
        return [f"/tmp/seaweedfs-{name}-grpc-{self._ports[f'{name}.port.grpc']}.sock" for name in _SERVICES]

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze the server. Requests hang, and may take effect afterward. Recovery is immediate, unlike `start`."""
        assert self._process is not None, "the server is not running"
        process = self._process
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)

    def __enter__(self) -> S3Server:
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def _wait_until_ready(self, process: subprocess.Popen[bytes]) -> None:
        from obstore.exceptions import BaseError
        from obstore.store import S3Store

        store = S3Store(
            self.bucket,
            endpoint=self.endpoint,
            aws_endpoint_url_s3=self.endpoint,
            access_key_id=self.env["AWS_ACCESS_KEY_ID"],
            secret_access_key=self.env["AWS_SECRET_ACCESS_KEY"],
            client_options={"allow_http": True, "timeout": "30s"},
            retry_config={"max_retries": 0},
        )
        # The filer stores each bucket as a directory, and needs no request signature.
        mkdir = urllib.request.Request(f"http://{HOST}:{self._ports['filer.port']}/buckets/{self.bucket}/", b"")
        mkdir.add_header("Content-Type", "")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):  # not listening yet, or the bucket exists
                opener.open(mkdir, timeout=5).close()
            with contextlib.suppress(BaseError, OSError):
                # The first write succeeds early. Later ones block until the master's 15 s warm-up ends.
                for _ in range(2):
                    store.put("ready", bytes(4096))
                store.get("ready").bytes()
                store.delete("ready")
                return
            time.sleep(0.1)
        raise RuntimeError(f"SeaweedFS did not start: see {self.directory / 'server.log'}")


def can_run_s3_server() -> bool:
    return find_weed() is not None and find_spec("obstore") is not None


@contextlib.contextmanager
def local_s3_server(directory: Path) -> Iterator[S3Server]:
    """Run a server, and make it the only S3 endpoint of this process and of the processes that it starts."""
    with S3Server(directory) as server:
        inherited = [name for name in os.environ if name.startswith("AWS_")]
        with preserve_env_vars([*inherited, *server.env]):
            for name in inherited:
                del os.environ[name]
            os.environ.update(server.env)
            yield server
