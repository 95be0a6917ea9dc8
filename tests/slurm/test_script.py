"""How `kv.sbatch` reacts to failures, on a real Slurm with a stand-in for `ray start`."""

import pytest

from tests.slurm.cluster import HOME, HOSTS, Job, Slurm
from tests.slurm.recipe import RECIPE, with_last_line
from tests.support import until

pytestmark = pytest.mark.long

RAY = """#!/bin/sh
{fault}
mkdir "$RAY_TMPDIR/ray"
echo address > "$RAY_TMPDIR/ray/ray_current_cluster"
exec sleep infinity
"""


def submit(slurm: Slurm, script: str, fault: str = "") -> Job:
    ray = slurm.home / "ray"
    ray.write_text(RAY.format(fault=fault))
    ray.chmod(0o755)
    return slurm.submit(script, HOSTS, f"--export=ALL,PATH={HOME}:/usr/bin:/bin")


def test_job_has_the_exit_status_of_its_program_and_stops_ray(slurm: Slurm) -> None:
    job = submit(slurm, with_last_line("exec sh -c 'exit 7'"))
    assert job.wait() == ("FAILED", 7)
    until(lambda: not slurm.job_processes(), "the end of the job's processes")


def test_job_fails_without_running_its_program_if_the_head_exits(slurm: Slurm) -> None:
    job = submit(slurm, with_last_line("echo program ran"), fault="exit 1")
    assert job.wait() == ("FAILED", 1)
    assert "Ray did not start" in job.output
    assert "program ran" not in job.output


def test_job_gives_up_on_a_worker_that_hangs(slurm: Slurm) -> None:
    assert RECIPE.count("timeout 300") == 1
    # Only the hanging host gets a short wait, so that a busy computer cannot fail another one.
    script = with_last_line("echo program ran").replace(
        "timeout 300", """sh -c '[ $(hostname) = m4 ] && exec timeout 1 "$@" || exec "$@"' sh"""
    )
    job = submit(slurm, script, fault="[ $(hostname) = m4 ] && exec sleep infinity")
    assert job.wait() == ("FAILED", 1)
    assert "m4: task 1: Exited with exit code 124" in job.output
    assert "program ran" not in job.output
    until(lambda: not slurm.job_processes(), "the end of the job's processes")
