"""Groups used through a real Ray Client server. The assertions are in laptop.py."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from tests.ray.client.laptop import SENT
from tests.ray.client.support import client_server

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def groups(start_shared: Callable[..., Any]) -> None:
    start_shared(rayraft.KeyValue, name="remote-kv", nodes=1, supervise=False)
    start_shared(rayraft.Coordinator, name="remote-coord", nodes=1, supervise=False)


@pytest.fixture
def port(groups: None) -> Iterator[str]:
    with client_server(ray.get_runtime_context().gcs_address) as port:
        yield port


def run_laptop(*arguments: object, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.ray.client.laptop", *map(str, arguments)]
    root = Path(__file__).parents[3]
    return subprocess.run(command, cwd=root, env=os.environ | environment, capture_output=True, text=True)


def test_calls_time_out_instead_of_hanging_during_a_ray_client_outage(port: str) -> None:
    laptop = run_laptop("outage", port)
    assert laptop.returncode == 0, laptop.stderr


def test_a_lost_connection_is_not_replaced_by_a_local_cluster(port: str, tmp_path: Path) -> None:
    address = ray.get_runtime_context().gcs_address  # a fallback would succeed
    laptop = run_laptop("lost", port, tmp_path, RAY_CLIENT_RECONNECT_GRACE_PERIOD="0", RAY_ADDRESS=address)
    assert laptop.returncode == 0, laptop.stderr


def test_each_handle_keeps_using_the_ray_client_connection_that_created_it(port: str) -> None:
    laptop = run_laptop("multiple", port)
    assert laptop.returncode == 0, laptop.stderr
    assert rayraft.connect("remote-kv").get("drained") == SENT
