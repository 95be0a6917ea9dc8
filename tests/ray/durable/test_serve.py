"""A durable Serve deployment keeps its state when its replica is killed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.lab.ports import reserve_port

ROOT = Path(__file__).parents[3]


def test_handles_and_routes_keep_the_state_through_kills(start_group):
    pytest.importorskip("ray.serve")
    store = start_group(rayraft.KeyValue, "serve-store", nodes=1)
    environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    command = [sys.executable, "-m", "tests.ray.durable.serving", str(reserve_port())]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)
    states = {key for key, _ in store.scan() if key.endswith("/state")}
    assert states == {"durable/{serve/shop/Site}/state", "durable/{serve/shop/Total}/state"}
