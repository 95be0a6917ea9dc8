"""A durable Serve deployment keeps its state when its replica is killed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.durable_actors.states import list_states
from rayraft.lab.ports import reserve_port

ROOT = Path(__file__).parents[2]


def test_handles_and_routes_keep_the_state_through_kills(start_group):
    pytest.importorskip("ray.serve")
    store = start_group(rayraft.KeyValue, "serve-store", nodes=1)
    environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    command = [sys.executable, "-m", "tests.durable_actors.serving", str(reserve_port())]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)
    assert {state.identity for state in list_states(store)} == {
        "serve/shop/Site",
        "serve/shop/Total",
        "serve/chat/Chat",
    }
