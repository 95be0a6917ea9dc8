"""The gateway Service and RayService in `examples/deploy` fit together, and their programs connect."""

import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
import yaml
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.gateway.tokens import CA_FILE_VARIABLE, TOKEN_VARIABLE
from rayraft.gateway.url import parse_url
from rayraft.lab.ports import reserve_port
from tests.docs.pages import blocks, commands
from tests.docs.session import run
from tests.docs.support import FILES, PLATFORMS_PAGE, cluster_spec, documents

COMMANDS = [
    command.text for block in blocks(PLATFORMS_PAGE) if block.language == "console" for command in commands(block)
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


# --- the programs -----------------------------------------------------------------------------------------------------

# Stands in for a Serve replica. tests/ray/test_applications.py runs a handle in a real one.
CALL_SERVICE = """
import asyncio, os

build({"url": os.environ["URL"]})
replica = Visits.func_or_class(os.environ["URL"])
with replica.kv:
    print("visits", asyncio.run(replica(None)))
"""


@contextlib.contextmanager
def gateway(secrets: Path) -> Iterator[int]:
    """Run the manifest's command on loopback, and yield its port."""
    options = GATEWAY_OPTIONS | {"--host": "127.0.0.1", "--port": str(port := reserve_port())}
    words = [word.replace("/secrets", str(secrets)) for option in options.items() for word in option]
    command = [sys.executable, "-u", "-m", "rayraft.cli", GATEWAY_COMMAND[1], *words]
    environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    with subprocess.Popen(command, text=True, stdout=subprocess.PIPE, env=environment) as process:
        try:
            assert process.stdout is not None
            assert any("is listening" in line for line in process.stdout)
            yield port
        finally:
            process.kill()


def test_laptop_and_service_programs_connect_to_the_manifests_gateway_with_the_documented_secrets(
    start_group: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    start_group(rayraft.KeyValue, "kv", nodes=1).put("runs", 1)
    for line in COMMANDS:
        if line.startswith("openssl "):
            subprocess.run(line, shell=True, check=True, capture_output=True, cwd=tmp_path)
    with gateway(tmp_path) as port, monkeypatch.context() as patch:
        run(tmp_path / "laptop.py", FILES["laptop.py"].replace(":7450", f":{port}") + "with kv: pass", patch)
        patch.setenv(TOKEN_VARIABLE, (tmp_path / "token").read_text())
        patch.setenv(CA_FILE_VARIABLE, str(tmp_path / "tls.crt"))
        patch.setenv("URL", f"rayraft://127.0.0.1:{port}/kv?server_name={SERVICE['metadata']['name']}")
        run(tmp_path / "service.py", FILES["service.py"] + CALL_SERVICE, patch)
    assert "runs 1\nvisits 1\n" in capsys.readouterr().out
