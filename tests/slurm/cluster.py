"""A real Slurm cluster on emulated machines: a login host with the controller, and six compute hosts.

Each host has its own network, host name, processes, ``/run`` and ``/tmp``. All of them share one home directory. The
daemons and the jobs end when the machines are powered off.
"""

import contextlib
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from rayraft.lab.chaos.testbed.machines import Machines
from rayraft.lab.offline import offline_environment
from tests.docs.pages import ROOT
from tests.support import until

LOGIN = 1
HOSTS = (2, 3, 4)
OTHER_HOSTS = (5, 6, 7)
HOME = Path("/run/home")  # where the hosts see `Slurm.home`, outside their temporary directory
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged")
SEARCH_PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
# A user's login shell has none of these, so the recipe must not rely on them.
UNSET_VARIABLES = ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_TMPDIR", "TMPDIR")
ACTIVE_STATES = ("PENDING", "CONFIGURING", "RUNNING", "COMPLETING")

# Each host offers CPUs for two jobs of the recipe. Processes are tracked without cgroups, which a container may lack.
CONFIGURATION = """
ClusterName=rayraft
SlurmctldHost=m1
SlurmUser=root
StateSaveLocation=/run/slurm
SlurmdSpoolDir=/run/slurm
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/slurmd.pid
SlurmdParameters=config_overrides
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
KillWait=5
NodeName=m[2-7] CPUs=4
PartitionName=main Nodes=ALL Default=YES
"""


def missing_programs() -> list[str]:
    return [name for name in PROGRAMS if shutil.which(name, path=SEARCH_PATH) is None]


@dataclass(frozen=True)
class Job:
    slurm: Slurm
    id: str

    @property
    def output(self) -> str:
        path = self.slurm.home / f"slurm-{self.id}.out"
        return path.read_text(errors="replace") if path.exists() else ""

    def field(self, name: str) -> str:
        """Return a field of the controller's record of the job."""
        record = self.slurm.run("scontrol", "show", "job", self.id)
        return re.findall(rf"\b{name}=(\S+)", record)[0]

    def is_active(self) -> bool:
        return self.field("JobState") in ACTIVE_STATES

    def wait(self) -> tuple[str, int]:
        """Wait until the job has left its hosts, and return its state and exit status."""
        until(lambda: not self.is_active(), f"the end of job {self.id}")
        status, _signal = self.field("ExitCode").split(":")
        return self.field("JobState"), int(status)


class Slurm:
    """What a user can do on the login host."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.home = machines.shared / "home"
        self._etc = machines.shared / "etc"
        self._daemons: list[subprocess.Popen[bytes]] = []
        self.home.mkdir()
        self._etc.mkdir()
        variables = {
            **offline_environment(self.home),
            "HOME": HOME,
            "PATH": SEARCH_PATH,
            "SLURM_CONF": self._etc / "slurm.conf",
        }
        self._login_shell = [
            *("env", f"--chdir={HOME}"),
            *(f"--unset={name}" for name in UNSET_VARIABLES),
            *(f"{name}={value}" for name, value in variables.items()),
        ]

    def run(self, *command: str) -> str:
        """Run a command in the home directory, and return its output."""
        return self.machines.run(LOGIN, [*self._login_shell, *command])

    def submit(self, script: str, hosts: Sequence[int], *options: str) -> Job:
        (self.home / "kv.sbatch").write_text(script)
        names = ",".join(self.machines.machines[i].name for i in hosts)
        job_id = self.run("sbatch", "--parsable", f"--nodelist={names}", *options, "kv.sbatch")
        return Job(self, job_id.strip())

    def local_disk(self, host: int) -> Path:
        """Return the directory that the host sees as ``/tmp``."""
        return self.machines.machines[host].disk

    def job_processes(self) -> list[str]:
        """Return the commands that run on compute hosts, apart from each host's init process and daemons."""
        processes = [each for i in (*HOSTS, *OTHER_HOSTS) for each in self.machines.processes(i) if each.inner_id != 1]
        return [each.command for each in processes if not each.command.startswith(("munged ", "slurmd "))]

    def start(self) -> None:
        self._write_configuration()
        for i in self.machines.machines:
            self._mount_private_directories(i)
            self._start_munge(i)
            daemon = "slurmctld" if i == LOGIN else "slurmd"
            command = [*self._login_shell, daemon, "-D"]
            self._daemons.append(self.machines.popen(i, command, log=self.home / f"{daemon}-m{i}.log"))
        expected = str(len(HOSTS) + len(OTHER_HOSTS))
        until(lambda: self.run("sinfo", "--noheader", "--states=idle", "--format=%D").strip() == expected, "the hosts")

    def close(self) -> None:
        """Print the logs, which pytest shows if the test has failed, and power off the hosts."""
        for log in (*sorted(self.home.glob("*.log")), *sorted(self.home.glob("slurm-*.out"))):
            print(f"--- {log.name}\n{log.read_text(errors='replace')[-6000:]}")
        self.machines.close()
        for daemon in self._daemons:
            daemon.wait()

    def _start_munge(self, i: int) -> None:
        files = [f"--{kind}-file=/run/munge/{kind}" for kind in ("log", "pid", "seed")]
        self.machines.run(i, [*self._login_shell, "munged", "--force", f"--key-file={self._etc}/munge.key", *files])

    def _write_configuration(self) -> None:
        (self._etc / "slurm.conf").write_text(CONFIGURATION)
        addresses = [f"{machine.address} {machine.name}\n" for machine in self.machines.machines.values()]
        (self._etc / "hosts").write_text("".join(["127.0.0.1 localhost\n", *addresses]))
        key = self._etc / "munge.key"
        key.touch(mode=0o600)
        key.write_bytes(secrets.token_bytes(128))

    def _mount_private_directories(self, i: int) -> None:
        """The mounts exist only in the host's namespace. What the test needs from the real ``/tmp`` stays visible."""
        disk = self.local_disk(i)
        commands = [
            ["mount", "--bind", self._etc / "hosts", "/etc/hosts"],
            ["mount", "-t", "tmpfs", "tmpfs", "/run"],
            ["mount", "-o", "remount,size=2g", "/dev/shm"],
            ["mkdir", "/run/munge", "/run/slurm", HOME],
            ["mount", "--bind", self.home, HOME],
        ]
        for path in (self.machines.base, ROOT, Path(sys.prefix), Path(sys.base_prefix)):
            if path.is_relative_to("/tmp"):
                mount_point = disk / path.relative_to("/tmp")
                commands.append(["mkdir", "-p", mount_point])
                commands.append(["mount", "--bind", path, mount_point])
        commands.append(["mount", "--rbind", disk, "/tmp"])
        self.machines.run(i, ["sh", "-ec", "\n".join(shlex.join(map(str, command)) for command in commands)])


@contextlib.contextmanager
def running_slurm() -> Iterator[Slurm]:
    with (
        Machines(1 + len(HOSTS) + len(OTHER_HOSTS), ray=None) as machines,
        contextlib.closing(Slurm(machines)) as slurm,
    ):
        slurm.start()
        yield slurm
