"""Azurite, the emulator of Azure Blob Storage, on loopback. `conftest.py` makes its fixtures available to all tests."""

import base64
import contextlib
import email.utils
import hmac
import os
import re
import secrets
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator

import pytest

from tests.s3 import use_environment

BINARY_VARIABLE = "RAYRAFT_AZURITE"
ACCOUNT, CONTAINER = "rayraft", "archives"


def create_container(endpoint: str, key: bytes) -> None:
    """Send the one request that obstore lacks, signed with the Shared Key scheme."""
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    content_type, path = "application/octet-stream", f"/{ACCOUNT}/{CONTAINER}"
    standard = ["", "", "", "", content_type, *[""] * 6]  # the scheme's eleven standard headers
    lines = ["PUT", *standard, *map(":".join, headers.items()), f"/{ACCOUNT}{path}", "restype:container"]
    signature = base64.b64encode(hmac.digest(key, "\n".join(lines).encode(), "sha256")).decode()
    headers |= {"Content-Type": content_type, "Authorization": f"SharedKey {ACCOUNT}:{signature}"}
    request = urllib.request.Request(f"{endpoint}{path}?restype=container", b"", headers, method="PUT")
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).close()


@pytest.fixture(scope="session")
def azurite_env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Run a server with one container, and return the variables that a client needs."""
    pytest.importorskip("obstore")
    if (binary := shutil.which(os.environ.get(BINARY_VARIABLE) or "azurite-blob")) is None:
        pytest.skip(f"Azurite is not installed: put `azurite-blob` on the PATH, or set {BINARY_VARIABLE} to it")
    key, directory = secrets.token_bytes(32), tmp_path_factory.mktemp("azurite")
    encoded_key, log = base64.b64encode(key).decode(), directory / "server.log"
    command = [binary, "--blobHost", "127.0.0.1", "--blobPort", "0", "--location", str(directory)]
    command += ["--disableTelemetry", "--skipApiVersionCheck", "--silent"]
    environment = os.environ | {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{encoded_key}"}
    with log.open("wb") as output:
        server = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        for _ in range(900):
            if listening := re.search(r"listens on (http://127\.0\.0\.1:\d+)\s", log.read_text()):
                break
            with contextlib.suppress(subprocess.TimeoutExpired):
                pytest.fail(f"Azurite exited with status {server.wait(0.1)}: {log.read_text()}")
        assert listening, f"Azurite did not start: {log.read_text()}"
        create_container(listening[1], key)
        yield {
            "AZURE_STORAGE_USE_EMULATOR": "true",
            "AZURITE_BLOB_STORAGE_URL": listening[1],
            "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": encoded_key,
        }
    finally:
        server.kill()
        server.wait()


@pytest.fixture
def azure_url(azurite_env: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> str:
    """Return an unused URL in Azurite, with the server's variables set in this process."""
    use_environment(monkeypatch, azurite_env)
    return f"az://{CONTAINER}/{secrets.token_hex(4)}"
