"""The gateway Service and RayService of the deployment reference fit together, and upgrade without downtime."""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.gateway.tokens import CA_FILE_VARIABLE, TOKEN_VARIABLE
from rayraft.gateway.url import parse_url
from tests.docs.pages import ROOT, blocks, commands
from tests.docs.support import FILES, cluster_spec, documents, free_port, labelled_cluster, use_own_environment
from tests.gateway.support import Proxy
from tests.ray.machines import alone

COMMANDS = [
    command.text
    for block in blocks(ROOT / "docs/reference/clusters/deploy-reference.md")
    if block.language == "console"
    for command in commands(block)
]
(CLUSTER,), (SERVICE,), (RAY_SERVICE,) = map(documents, ("RayCluster", "Service", "RayService"))
(GATEWAYS,) = [group for group in cluster_spec(CLUSTER)["workerGroupSpecs"] if group["groupName"] == "gateway"]
(CONTAINER,) = GATEWAYS["template"]["spec"]["containers"]
GATEWAY_COMMAND = shlex.split(CONTAINER["args"][0].partition("&& exec ")[2])
GATEWAY_OPTIONS = dict(zip(GATEWAY_COMMAND[2::2], GATEWAY_COMMAND[3::2], strict=True))
(APPLICATION,) = yaml.safe_load(RAY_SERVICE["spec"]["serveConfigV2"])["applications"]


def secret_keys() -> dict[str, set[str]]:
    """Return the keys of each Secret that the page creates."""
    created = [shlex.split(line)[3:] for line in COMMANDS if line.startswith("kubectl create secret ")]
    return {
        name: {"tls.crt", "tls.key"} if kind == "tls" else {option.removeprefix("--from-file=") for option in options}
        for kind, name, *options in created
    }


def mounted_secrets(pod: dict[str, Any]) -> set[str]:
    """Return the paths of the files that a pod gets from Secrets."""
    ((mount,), (volume,)), secrets = (pod["containers"][0]["volumeMounts"], pod["volumes"]), secret_keys()
    assert mount["name"] == volume["name"]
    if "projected" in volume:
        names = {key for source in volume["projected"]["sources"] for key in secrets[source["secret"]["name"]]}
    else:
        items = volume["secret"]["items"]
        names = {item["path"] for item in items if item["key"] in secrets[volume["secret"]["secretName"]]}
    return {f"{mount['mountPath']}/{name}" for name in names}


def test_kubernetes_service_and_probes_target_the_gateway_pods_and_port() -> None:
    selector = {"ray.io/cluster": CLUSTER["metadata"]["name"], "ray.io/group": GATEWAYS["groupName"]}
    assert SERVICE["spec"]["selector"] == selector
    assert GATEWAYS["minReplicas"] >= 2
    probed = [CONTAINER[f"{probe}Probe"]["tcpSocket"]["port"] for probe in ("startup", "readiness", "liveness")]
    assert {*probed, *(port["port"] for port in SERVICE["spec"]["ports"])} == {int(GATEWAY_OPTIONS["--port"])}


def test_the_gateway_command_has_valid_options_and_mounted_files() -> None:
    result = CliRunner().invoke(app, [*GATEWAY_COMMAND[1:], "--help"])
    assert result.exit_code == 0, result.output
    files = {GATEWAY_OPTIONS[option] for option in ("--token-file", "--cert", "--key")}
    assert files == mounted_secrets(GATEWAYS["template"]["spec"])


def test_rayservice_gateway_url_uses_a_hostname_that_the_tls_certificate_covers() -> None:
    address, _ = parse_url(APPLICATION["args"]["url"])
    assert (address.host, address.port) == (SERVICE["metadata"]["name"], SERVICE["spec"]["ports"][0]["port"])
    assert any(f"subjectAltName=DNS:{address.host}" in shlex.split(line) for line in COMMANDS)
    assert APPLICATION["import_path"] == "service:build"
    assert "service.py" in FILES["Dockerfile"]


def test_every_rayservice_pod_has_the_token_and_the_certificate_but_not_the_key() -> None:
    spec = cluster_spec(RAY_SERVICE)
    for group in spec["headGroupSpec"], *spec["workerGroupSpecs"]:
        pod = group["template"]["spec"]
        env = {variable["name"]: variable for variable in pod["containers"][0]["env"]}
        token = env[TOKEN_VARIABLE]["valueFrom"]["secretKeyRef"]
        assert token["key"] in secret_keys()[token["name"]]
        assert mounted_secrets(pod) == {env[CA_FILE_VARIABLE]["value"]}


# --- the upgrade ------------------------------------------------------------------------------------------------------

DEPLOY = """
import sys

import ray
from ray import serve

import rayraft
import service


@ray.remote(num_cpus=0, max_retries=0)
def visit(kv):
    return kv.increment("visits")


@serve.deployment(ray_actor_options={"num_cpus": 0})
class VisitsInTasks:
    def __init__(self, url):
        self.kv = rayraft.connect(url)

    async def __call__(self, request):
        return await visit.remote(self.kv)


url, port = sys.argv[1:]
serve.start(http_options={"host": "127.0.0.1", "port": int(port)})
serve.run(service.build({"url": url}))
serve.run(VisitsInTasks.bind(url), name="tasks", route_prefix="/tasks")
"""
PATHS = "/", "/", "/", "/tasks"  # one for each caller
REQUESTS_PER_PHASE = 5


class Traffic:
    """Callers that send HTTP requests to ``port``, without retries."""

    def __init__(self, port: int) -> None:
        self.port, self.counts, self.stopped = port, list[int](), threading.Event()
        self._replies = [SimpleQueue[int | Exception]() for _ in PATHS]  # each caller's ports that have replied

    def call_until_stopped(self, caller: int) -> None:
        try:
            while not self.stopped.is_set():
                with contextlib.closing(HTTPConnection("127.0.0.1", port := self.port, timeout=120)) as connection:
                    connection.request("GET", PATHS[caller])
                    self.counts.append(int(connection.getresponse().read()))
                self._replies[caller].put(port)
        except Exception as error:
            self._replies[caller].put(error)
            raise

    def wait_for_replies(self) -> None:
        """Wait until every caller has new replies from the current port, and so no request in flight to another."""
        for replies in self._replies:
            old, new = replies.qsize(), 0
            while new < REQUESTS_PER_PHASE:
                if isinstance(port := replies.get(), Exception):
                    raise port
                old -= 1
                new += old < 0 and port == self.port


@contextlib.contextmanager
def gateway(home: Path) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Run the manifest's command on loopback. Yield the process and its port."""
    options = GATEWAY_OPTIONS | {"--host": "127.0.0.1", "--port": str(port := free_port())}
    words = [word.replace("/secrets", str(home)) for option in options.items() for word in option]
    command = ["python", "-u", "-m", "rayraft.cli", GATEWAY_COMMAND[1], *words]
    with subprocess.Popen(command, text=True, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert any("is listening" in line for line in process.stdout)
            socket.create_connection(("127.0.0.1", port)).close()  # the probe
            yield process, port
        finally:
            process.kill()


@contextlib.contextmanager
def serve_cluster(url: str) -> Iterator[int]:
    """Run the application in a Ray cluster of its own. Yield its HTTP port."""
    with labelled_cluster(dashboard=False, workers=False):
        subprocess.run(["python", "-c", DEPLOY, url, str(port := free_port())], check=True)
        yield port


def upgrade_under_load(ray_tmpdir: str, home: Path) -> None:
    use_own_environment(ray_tmpdir, home)
    os.chdir(home)
    os.environ.update(RAY_idle_worker_killing_time_threshold_ms="600000")  # or else each task starts a new worker
    for name in "main.py", "service.py":
        Path(name).write_text(FILES[name])
    for line in COMMANDS:
        if line.startswith("openssl "):
            subprocess.run(line, shell=True, check=True, capture_output=True)
    with contextlib.ExitStack() as stack, contextlib.ExitStack() as old_cluster:
        stack.enter_context(labelled_cluster(dashboard=False))
        subprocess.run(["python", "main.py", str(home / "data")], check=True)
        (first, first_port), (_, second_port) = (stack.enter_context(gateway(home)) for _ in range(2))
        service = stack.enter_context(contextlib.closing(Proxy(first_port)))
        laptop = FILES["laptop.py"].replace(":7450", f":{service.port}")
        assert subprocess.check_output(["python", "-c", laptop], text=True) == "runs 1\n"

        os.environ |= {TOKEN_VARIABLE: Path("token").read_text(), CA_FILE_VARIABLE: str(home / "tls.crt")}
        url = f"rayraft://127.0.0.1:{service.port}/kv?server_name={SERVICE['metadata']['name']}"
        traffic = Traffic(old_cluster.enter_context(serve_cluster(url)))
        with ThreadPoolExecutor(len(PATHS)) as pool:
            callers = [pool.submit(traffic.call_until_stopped, caller) for caller in range(len(PATHS))]
            try:
                traffic.wait_for_replies()
                first.kill()
                service.target = second_port
                traffic.wait_for_replies()
                traffic.port = stack.enter_context(serve_cluster(url))
                traffic.wait_for_replies()
                old_cluster.close()
                traffic.wait_for_replies()
            finally:
                traffic.stopped.set()
        assert [caller.exception() for caller in callers] == [None] * len(PATHS)
        with rayraft.connect(url) as kv:
            assert sorted(traffic.counts) == [*range(1, kv.get("visits") + 1)]
        print(f"{len(traffic.counts)} requests")


@pytest.mark.slow
@pytest.mark.cluster
def test_the_rayservice_upgrades_without_a_failed_lost_or_repeated_request(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="rr-", ignore_cleanup_errors=True) as short:
        alone(partial(upgrade_under_load, short), tmp_path)
