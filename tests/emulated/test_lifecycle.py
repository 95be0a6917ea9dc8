"""An operator scales and reshards a store on emulated machines, under writes and with a power loss."""

import json
import signal
import subprocess
import sys
import time
from dataclasses import replace
from typing import Any

import pytest

from rayraft.lab.chaos.admin import OBJECT_NAME, read_final_state
from rayraft.lab.chaos.group import Group
from rayraft.lab.chaos.testbed import disks
from rayraft.lab.chaos.testbed.machines import Machines
from tests.emulated.shared import PLAN, RAY
from tests.emulated.support import CLIENTS, wait_for_commands
from tests.light_ray import use_light_ray


def operate(*words: str, interrupt_at: str = "") -> tuple[int, str]:
    """Run a command of the CLI, and press Ctrl-C once it has printed ``interrupt_at``."""
    with subprocess.Popen(
        [sys.executable, "-m", "rayraft.cli", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL if "--json" in words else subprocess.STDOUT,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        output = ""
        for line in process.stdout:
            if interrupt_at and interrupt_at in line and interrupt_at not in output:
                process.send_signal(signal.SIGINT)
            output += line
    return process.returncode, output


@pytest.mark.cluster
@pytest.mark.release
def test_store_gains_nodes_and_shards_and_loses_them_again(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes, shards = 5, 3
    if reason := disks.why_not():
        pytest.skip(reason)
    use_light_ray(monkeypatch)
    with Machines(nodes, ray=replace(RAY, minimal=False), loop_disks=[nodes]) as machines:
        group = Group(machines, sorted(machines.machines), PLAN.settings, by_label=True)
        group.nodes = 1

        def rayraft(command: str, *words: str, code: int = 0, **options: str) -> Any:
            before = len(group.books.acknowledged)
            result = group.order(lambda: operate(command, OBJECT_NAME, *words, **options))
            assert result[0] == code, result[1]
            group.wait_until(lambda: len(group.books.acknowledged) > before, "no command completes")
            return json.loads(result[1]) if "--json" in words else " ".join(result[1].split())

        with group.one_driver():
            group.start()
            group.start_stations(CLIENTS)
            rayraft("scale", str(nodes))
            output = rayraft("reshard", str(shards), code=130, interrupt_at="moving keys")
            assert "a watch of a prefix" in output
            assert f"continues in the background. To follow it, run `rayraft status {OBJECT_NAME}`" in output
            assert f"To roll it back, run `rayraft reshard {OBJECT_NAME} 1`" in output

            machines.lose_power(nodes)
            wait_for_commands(group, 30)
            machines.start_machine(nodes)
            group.wait_until(lambda: rayraft("status", "--json")["reshard"]["state"] == "done", "it does not finish")
            status = rayraft("status", "--json")
            assert [*map(len, status["groups"].values())] == [nodes] * shards
            assert sum(keys or 0 for keys in status["keys"].values())

            assert "now has 1 shard" in rayraft("reshard", "1")
            assert f"the reshard to {shards} shards finished" in rayraft("events")
            assert "has 1 voter" in rayraft("scale", "1")
            group.stop_stations()
            read_at = time.monotonic()
            verdict = group.check_history(group.order(read_final_state), read_at)
    assert verdict.good, f"{verdict.history.explain()}\nlost: {verdict.lost[:5]}\ntwice: {verdict.repeated[:5]}"
