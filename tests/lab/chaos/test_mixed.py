"""`rayraft chaos --mixed`, and the features that it combines."""

import re
import shutil
import subprocess
from itertools import combinations
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.lab.chaos.run import ChaosPlan
from rayraft.lab.chaos.station import GatewayAccess, gateway_for
from rayraft.lab.chaos.testbed import certificates

OPTIONS = "--shards", "--disk", "--archive", "--tls", "--gateway"


def schedule(*options: str) -> list[str]:
    result = CliRunner().invoke(app, ["chaos", "--plan", *options])
    assert result.exit_code == 0, result.output
    return result.output.splitlines()


def test_seeds_choose_every_combination_of_two_or_more_features() -> None:
    chosen = {tuple(each.split()[0] for each in ChaosPlan(seed=seed).mixed().features) for seed in range(300)}
    assert chosen == {each for size in range(2, 6) for each in combinations(OPTIONS, size)}


def test_mixed_plan_keeps_explicitly_requested_features() -> None:
    plans = [ChaosPlan(seed=seed, shards=3, tls=True).mixed() for seed in range(30)]
    assert {(plan.shards, plan.tls) for plan in plans} == {(3, True)}


@pytest.mark.parametrize("seed", ["1", "5", "13"])
def test_printed_options_reproduce_a_mixed_run(seed: str) -> None:
    announcement, *faults = schedule("--mixed", "--seed", seed)
    assert schedule("--seed", seed, *announcement.partition(" selects ")[2].split()) == faults


@pytest.mark.parametrize(
    ("options", "fault"), [("--archive --tls", "archive unreachable"), ("--gateway", "gateway killed")]
)
def test_archive_and_gateway_options_add_their_faults_to_the_schedule(options: str, fault: str) -> None:
    assert any(re.search(f": {fault} for", line) for line in schedule(*options.split()))
    assert not any(fault in line for line in schedule("--tls"))


def test_readers_and_writers_connect_both_directly_and_through_the_gateway() -> None:
    gateway = GatewayAccess("host:1", "token", ChaosPlan().out)
    for client in (0, 1):
        assert {gateway_for(gateway, machine, client) for machine in (1, 2, 3)} == {gateway, None}


@pytest.mark.long
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
def test_machine_certificate_is_valid_for_its_address_only(tmp_path: Path) -> None:
    authority = certificates.Authority(tmp_path)
    command = ["openssl", "verify", "-CAfile", authority.certificate, "-verify_ip", "10.77.0.2"]
    results = [
        subprocess.run([*command, authority.issue(each)[0]], capture_output=True) for each in ("10.77.0.2", "10.77.1.2")
    ]
    assert [each.returncode == 0 for each in results] == [True, False]
