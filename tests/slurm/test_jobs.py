"""The Slurm recipes in `examples/deploy` run as they are. The tests only add writes and reads to the programs."""

import re

import pytest

from tests.docs.support import FILES, SBATCH_ENDINGS
from tests.slurm.cluster import HOME, HOSTS, OTHER_HOSTS, Job, Slurm
from tests.slurm.recipe import RECIPE, with_last_line
from tests.support import until

pytestmark = pytest.mark.cluster

WRITES = 50  # how many acknowledged writes show that a job is under way
# Writes until the job is stopped, and records each write after it is acknowledged.
WRITE = """
import itertools

with open("acknowledged", "w", buffering=1) as acknowledged:
    for number in itertools.count():
        {handle}.put(f"key/{{number}}", number)
        print(number, file=acknowledged)
"""
# A job that writes at full speed would leave another one on the same cores almost no CPU.
WRITE_SLOWLY = "import time\n" + WRITE + "        time.sleep(0.05)\n"
READ = """
with open("acknowledged") as acknowledged:
    numbers = [int(line) for line in acknowledged]
print("present", sum(kv.get(f"key/{number}") == number for number in numbers))
print("origin", kv.cluster.found.origin.value)
"""
SHUTDOWN = "kv.cluster.shutdown()\n"


@pytest.fixture(autouse=True)
def _token(slurm: Slurm) -> None:
    slurm.run("ray", "get-auth-token", "--generate")


def acknowledged(slurm: Slurm) -> int:
    path = slurm.home / "acknowledged"
    return len(path.read_text().splitlines()) if path.exists() else 0


def wait_for_more_writes(job: Job) -> None:
    goal = acknowledged(job.slurm) + WRITES
    until(lambda: acknowledged(job.slurm) >= goal or not job.is_active(), "the job's writes")
    assert job.is_active()


def assert_job_ends_cleanly(job: Job, state: str) -> None:
    assert job.wait()[0] == state
    programs = [command for command in job.slurm.job_processes() if command.startswith("python ")]
    assert not programs, "the program has outlived its job"
    until(lambda: not job.slurm.job_processes(), "the end of the job's processes")


def assert_job_finds_every_write(job: Job, origin: str) -> None:
    assert_job_ends_cleanly(job, "COMPLETED")
    lines = job.output.splitlines()
    assert "run 2" in lines
    assert f"present {acknowledged(job.slurm)}" in lines
    assert f"origin {origin}" in lines


@pytest.mark.usefixtures("light_ray")
@pytest.mark.release
def test_job_canceled_under_writes_resumes_on_other_hosts(slurm: Slurm) -> None:
    program = slurm.home / "main.py"
    program.write_text(FILES["main.py"] + WRITE.format(handle="kv"))
    first = slurm.submit(RECIPE, HOSTS)
    wait_for_more_writes(first)

    program.write_text(FILES["main.py"] + READ)
    second = slurm.submit(RECIPE, OTHER_HOSTS)
    until(lambda: second.field("Reason") == "Dependency", "the second job to wait for the first")
    slurm.run("scontrol", "hold", second.id)  # so that any process that remains belongs to the first job
    slurm.run("scancel", first.id)
    assert_job_ends_cleanly(first, "CANCELLED")
    slurm.run("scontrol", "release", second.id)
    assert_job_finds_every_write(second, "resumed from its disks")


@pytest.mark.release
@pytest.mark.usefixtures("light_ray")
def test_job_on_local_disks_is_restored_from_its_archive_after_the_time_limit(slurm: Slurm) -> None:
    script = with_last_line(SBATCH_ENDINGS["kv.sbatch (with an archive)"])
    program = slurm.home / "archived.py"
    program.write_text(FILES["archived.py"].replace(SHUTDOWN, WRITE.format(handle="durable")))
    first = slurm.submit(script, HOSTS)
    wait_for_more_writes(first)
    slurm.run("scontrol", "update", f"JobId={first.id}", "EndTime=now+1")
    assert_job_ends_cleanly(first, "TIMEOUT")
    assert all(any(slurm.local_disk(host).glob("kv.*/kv-data/*")) for host in HOSTS)

    # One host still has its old data, which must not keep the group from being restored.
    program.write_text(FILES["archived.py"].replace(SHUTDOWN, READ + SHUTDOWN))
    second = slurm.submit(script, (HOSTS[0], *OTHER_HOSTS[:2]))
    assert_job_finds_every_write(second, "restored from its archive")


@pytest.mark.release
def test_benchmark_leaves_its_report_and_spares_another_job_on_its_hosts(slurm: Slurm) -> None:
    """Ray is unmodified here, so both jobs open all of its ports."""
    (slurm.home / "main.py").write_text(FILES["main.py"] + WRITE_SLOWLY.format(handle="kv"))
    neighbor = slurm.submit(RECIPE, HOSTS)
    wait_for_more_writes(neighbor)

    command = SBATCH_ENDINGS["kv.sbatch (benchmark)"].strip() + " --only sequential --seconds 0.2 --records 1000"
    bench = slurm.submit(with_last_line(command), HOSTS, "--job-name=bench")
    assert bench.wait() == ("COMPLETED", 0)
    assert re.search(r"Lost writes +0\b", bench.output)
    report = f"bench-{bench.id}/report.html"
    assert f"Report: {HOME / report}" in bench.output
    assert "may not outlive" not in bench.output
    assert "Sequential latency" in (slurm.home / report).read_text()

    wait_for_more_writes(neighbor)
    slurm.run("scancel", neighbor.id)
    assert_job_ends_cleanly(neighbor, "CANCELLED")
