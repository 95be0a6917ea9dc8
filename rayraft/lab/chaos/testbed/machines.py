"""A test bed: a multi-machine Ray cluster on one computer, with separate networks, processes and disks.

A machine is a set of Linux namespaces (network, processes, mounts, hostname, shared memory) kept alive by a small init
process. The machines share a network bridge that has no address, so nothing outside can reach them or conflict with
them. Faults have the same effects as on real machines:

1. Killing the init process kills all of the machine's processes at once and removes its network without closing
   connections, like a power cut. The disk is preserved.
2. A network cut drops packets at the receiver. Connections stay open, and neither side is notified.
3. Each machine sees only its own disk, at the same path on every machine (`Machines.data`). Unsynced writes survive
   when a machine is killed; only `lose_power` discards them.
4. All processes on the machines terminate when this process exits for any reason. `close` also removes the bridge and
   the directories.

Every wait also ends at the current `rayraft.ray.admin.deadlines.deadline`, with a BedError.

With a `Delay` on a kernel without netem, the machines are connected to a `DelayLine` instead of the bridge.
"""

import contextlib
import enum
import multiprocessing
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import cloudpickle

from rayraft.lab import round_trip
from rayraft.lab.chaos import sync_errors
from rayraft.lab.chaos.testbed import certificates, cpu_limits
from rayraft.lab.chaos.testbed.delay import NO_DELAY, Delay, has_netem, netem_command, tcp_buffers_command
from rayraft.lab.chaos.testbed.delay_line import TUN_DEVICE, DelayLine
from rayraft.lab.chaos.testbed.disks import LoopDisk
from rayraft.lab.offline import mirror_home, offline_environment
from rayraft.ray.admin.deadlines import deadline_expired, seconds_left
from rayraft.ray.machines.placement import MACHINE_LABEL
from rayraft.ray.private import ray_command
from rayraft.util.procfs import read_stat

HEAD: Final = 1  # the machine that runs the Ray head node
RAY_PORT: Final = 6379
CLOSED_PORT: Final = 9  # nothing on the machines listens here
INDEX_LABEL: Final = "rayraft.io/chaos-index"  # unlike its name and address, a machine's index survives replacement
OBJECT_STORE_BYTES: Final = 80_000_000  # Ray's minimum; rayraft stores nothing there
SHARED_MEMORY: Final = "160m"
LOOP_DISK_BYTES: Final = 2 << 30  # a sparse file, so only written data takes up space on the real disk
START_SECONDS: Final = 240.0
PAUSE_SECONDS: Final = 30.0  # the timeout for SIGSTOP to take effect
START_ATTEMPTS: Final = 3
SHUTDOWN_SECONDS: Final = 30.0  # the default grace period of a Kubernetes pod
# Ray aborts its startup if one of its processes is not ready within 15 s, which can happen when all machines share the
# same CPUs. Ray's processes therefore run at a higher priority until startup completes.
START_NICENESS: Final = -10
CORES_PER_BOOT: Final = 2  # for the same reason, machines boot only a few at a time
TOOLS: Final = ("ip", "iptables", "unshare", "nsenter", "setpriv", "mount", "umount")
RAY_OPTIONAL_MODULES: Final = ("aiohttp", "grpc", "pydantic")  # without them, Ray starts no optional service
_INIT_SCRIPT: Final = """
import os, time
while True:
    try:
        os.wait()
    except ChildProcessError:
        time.sleep(0.2)
"""
# A sitecustomize module. Changing PYTHONPATH is not enough: Ray adds the driver's directories to a worker's path.
_HIDE_RAYRAFT_SCRIPT: Final = "import sys\nsys.modules['rayraft'] = None\n"


class BedError(Exception):
    """A test bed machine could not be set up, or an operation on it failed."""


class Direction(enum.Enum):
    BOTH = "both"
    FORTH = "forth"  # drop packets from the first machine to the second
    BACK = "back"  # drop packets from the second machine to the first


def why_not() -> str | None:
    """Return the reason why machines cannot be simulated on this computer, or None if they can."""
    if not sys.platform.startswith("linux"):
        return "namespaces require Linux"
    if os.geteuid() != 0:
        return "namespaces, bridges and iptables require root"
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    return f"required tools are not installed: {', '.join(missing)}" if missing else None


@dataclass(slots=True)
class Machine:
    index: int
    address: str
    room: Path  # the machine's base directory, as seen from this process
    holder: subprocess.Popen[bytes] | None = None
    init: int = 0  # the host PID of the process that keeps the namespaces alive
    boots: int = 0
    generation: int = 0  # how many times the machine has been replaced
    has_rayraft: bool = True

    @property
    def name(self) -> str:
        return f"m{self.index}-{self.generation}" if self.generation else f"m{self.index}"

    @property
    def mac(self) -> str:
        """The machine's MAC address on a delay line."""
        return f"02:77:00:00:{self.generation % 256:02x}:{self.index:02x}"

    @property
    def labels(self) -> dict[str, str]:
        """The machine's Ray labels. Like a Kubernetes pod, a replacement has no machine name label."""
        name = {} if self.generation else {MACHINE_LABEL: self.name}
        return name | ({INDEX_LABEL: str(self.index)} if self.has_rayraft else {})

    def rename(self) -> None:
        """Assign a new hostname and address. The head keeps its address, as it would behind a Kubernetes service."""
        self.generation += 1
        if self.index != HEAD:
            self.address = _address(self.index, self.generation)

    @property
    def disk(self) -> Path:
        """The directory that the machine sees as `Machines.data`."""
        return self.room / "disk"

    @property
    def up(self) -> bool:
        return self.holder is not None

    def create_directories(self) -> None:
        self.disk.mkdir(parents=True)
        (self.room / "ray").mkdir()

    def enter(self, *, processes: bool = True) -> list[str]:
        """Return the command prefix that runs a command on this machine."""
        if not self.up:
            raise BedError(f"{self.name} is down")
        also = ["--pid"] if processes else []
        return ["nsenter", "-t", str(self.init), "--net", "--mount", "--uts", "--ipc", *also, "--"]


@dataclass(frozen=True, slots=True)
class Process:
    """A process on a machine."""

    id: int  # the host PID, for sending signals
    inner_id: int  # the PID inside the machine's namespace
    command: str


@dataclass(frozen=True, slots=True)
class RayOptions:
    """Options for running Ray on the machines."""

    # Persist the head node's state on its disk so that the head can restart (Ray's `RAY_gcs_storage=rocksdb`).
    durable_head: bool = True
    environment: Mapping[str, str] = field(default_factory=dict)
    # The CPU limit, in cores, for each machine except the head, applied after Ray starts. 0 means no limit.
    cores: float = 0.0
    tls: bool = False  # each machine has its own certificate
    minimal: bool = False  # hide Ray's optional dependencies, whose imports take half of a machine's boot time


class Machines:
    """A simulated Ray cluster. ``with Machines(5) as machines:`` starts five machines; machine 1 is the head."""

    def __init__(
        self,
        count: int,
        *,
        ray: RayOptions | None = RayOptions(),
        disk_bytes: Mapping[int, int] | None = None,
        loop_disks: Sequence[int] = (),
        delay: Delay = NO_DELAY,
    ) -> None:
        """Raise BedError if machines cannot be simulated here. `why_not` returns the reason.

        With ``ray=None``, the machines do not run Ray. ``disk_bytes`` maps machines to the size of a small disk that
        `fill` can fill. The machines in ``loop_disks`` get a disk that supports `lose_power`. ``delay`` applies to all
        traffic between machines; BadConfiguration is raised if it lists values for a different number of machines.
        """
        delay.check(count)
        if reason := why_not() or (cpu_limits.unavailable_reason() if ray is not None and ray.cores else None):
            raise BedError(reason)
        if ray is not None and ray.tls and (reason := certificates.why_not()):
            raise BedError(reason)
        self._ray_options = ray
        self.delay = delay
        self._delay_line: DelayLine | None = None
        self.network = f"rr{secrets.token_hex(4)}"
        self._ray_auth_token = secrets.token_hex(32)
        self._network_cuts: set[tuple[int, int]] = set()
        self.small_disks = dict(disk_bytes or {})
        self.base = Path(tempfile.mkdtemp(prefix="rrbed-"))  # short, because socket paths are limited in length
        self.data = self.base / "data"
        self.shared = self.base / "shared"  # visible to all machines, and not on any machine's disk
        self.authority = certificates.Authority(self.shared)
        self._ray_dir = self.base / "ray"
        self._hidden_modules = self.base / "hidden"
        self._home = self.base / "home"
        self._home.mkdir()
        mirror_home(self._home)
        self._offline_environment = offline_environment(self._home)
        self.machines = {i: Machine(i, _address(i), self.base / f"m{i}") for i in range(1, count + 1)}
        self._machine_without_rayraft = Machine(
            count + 1, _address(count + 1), self.base / f"m{count + 1}", has_rayraft=False
        )
        self.loop_disks = {i: LoopDisk(self.machines[i].room / "image", self.machines[i].disk) for i in loop_disks}

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def __enter__(self) -> Machines:
        try:
            self._create_directories()
            _run("ip", "link", "add", self.network, "type", "bridge")
            _run("ip", "link", "set", self.network, "up")
            if self.delay and not has_netem():
                self._delay_line = DelayLine()
            self.start_machine(HEAD)
            self.start_machine(*(i for i in self.machines if i != HEAD))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all processes on the machines, and remove their network and files. Safe to call twice."""
        for i in self.machines:
            self.kill_machine(i)
        if self._delay_line is not None:
            self._delay_line.close()
        _run("ip", "link", "del", self.network, check=False)
        cpu_limits.remove(self.network)
        for i in (*self.small_disks, *self.loop_disks):
            _run("umount", "--lazy", str(self.machines[i].disk), check=False)
        shutil.rmtree(self.base, ignore_errors=True)

    def _create_directories(self) -> None:
        for directory in (self.data, self.shared, self._ray_dir, self._hidden_modules):
            directory.mkdir()
        for name in RAY_OPTIONAL_MODULES if self._ray_options is not None and self._ray_options.minimal else ():
            (self._hidden_modules / f"{name}.py").write_text("raise ModuleNotFoundError(__name__, name=__name__)\n")
        for machine in (*self.machines.values(), self._machine_without_rayraft):
            machine.create_directories()
        (self._machine_without_rayraft.room / "sitecustomize.py").write_text(_HIDE_RAYRAFT_SCRIPT)
        for i, size in self.small_disks.items():
            _run("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(self.machines[i].disk))
        for loop in self.loop_disks.values():
            if problem := loop.create(LOOP_DISK_BYTES):
                raise BedError(problem)

    # --- machines -----------------------------------------------------------------------------------------------------

    @property
    def head(self) -> str:
        return f"{self.machines[HEAD].address}:{RAY_PORT}"

    @property
    def up(self) -> list[int]:
        return [i for i, machine in self.machines.items() if machine.up]

    def start_machine(self, *indexes: int) -> None:
        """Power on these machines with their existing disks, and wait until a new Ray node is running on each."""
        at_once = max(1, len(os.sched_getaffinity(0)) // CORES_PER_BOOT)
        for first in range(0, len(indexes), at_once):
            starting = {i: self._boot(self.machines[i]) for i in indexes[first : first + at_once]}
            for i, process in starting.items():
                self._wait_for_ray(self.machines[i], process)

    def kill_machine(self, i: int) -> None:
        """Power off the machine without a shutdown. Written data stays on its disk."""
        machine = self.machines[i]
        holder, machine.holder = machine.holder, None
        if holder is None:
            return
        with contextlib.suppress(ProcessLookupError):
            if machine.init:
                os.kill(machine.init, signal.SIGKILL)
        machine.init = 0
        with contextlib.suppress(subprocess.TimeoutExpired):
            holder.wait(5.0)  # exits after the machine's last process
        holder.kill()
        holder.wait()

    def stop_machine(self, i: int) -> None:
        """Shut the machine down as Kubernetes deletes a pod: its raylet gets SIGTERM and leaves the Ray cluster."""
        for raylet in self._raylets(i):
            with contextlib.suppress(ProcessLookupError):
                os.kill(raylet.id, signal.SIGTERM)
        with contextlib.suppress(BedError):  # killed after the grace period
            wait_for(lambda: not self._raylets(i), SHUTDOWN_SECONDS, "the raylet did not exit", every_s=0.2)
        self.kill_machine(i)

    def replace_machine(self, i: int) -> None:
        """Kill the machine if it is up, and start a replacement with a new name and address on the same disk."""
        self.kill_machine(i)
        self.machines[i].rename()
        for source, target in self._network_cuts:
            if source == i and self.machines[target].up:
                self._drop_packets(source, target)
        for other in self.up:  # if the address is reused, their ARP caches still hold the old MAC address
            _run(*self.machines[other].enter(processes=False), "ip", "neigh", "flush", "to", self.machines[i].address)
        self.start_machine(i)

    def add_machine(self) -> int:
        """Start one more machine, with an empty disk, and return its index."""
        i = max(*self.machines, self._machine_without_rayraft.index) + 1
        self.machines[i] = Machine(i, _address(i), self.base / f"m{i}")
        self.machines[i].create_directories()
        self.start_machine(i)
        return i

    def drain(self, i: int, notice_s: int) -> None:
        """Tell Ray that the machine will be taken away in ``notice_s`` seconds, as a spot notice does."""
        reason = ["--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=the machine is being reclaimed"]
        target = [f"--address={self.head}", f"--node-id={self._ray_node_id(i)}"]
        self.run(HEAD, [*ray_command(), "drain-node", *target, *reason, f"--deadline-remaining-seconds={notice_s}"])

    def terminate_machine(self, i: int) -> None:
        """Power off the machine and erase its disk, as when a cloud instance with a local disk is terminated."""
        self.kill_machine(i)
        for entry in self.machines[i].disk.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()

    def _ray_node_id(self, i: int) -> str:
        for raylet in self._raylets(i):
            if found := re.search(r"--node_id=(\w+)", raylet.command):
                return found[1]
        raise BedError(f"Ray is not running on m{i}")

    def _raylets(self, i: int) -> list[Process]:
        return [each for each in self.processes(i) if each.command.partition(" ")[0].endswith("/raylet")]

    @contextlib.contextmanager
    def machine_without_rayraft(self) -> Iterator[int]:
        """For the ``with`` block, add a machine that runs Ray but cannot import rayraft, and yield its index."""
        i = self._machine_without_rayraft.index
        self.machines[i] = self._machine_without_rayraft
        try:
            self.replace_machine(i)
            yield i
        finally:
            self.stop_machine(i)
            del self.machines[i]
            self._network_cuts = {cut for cut in self._network_cuts if i not in cut}

    def lose_power(self, *machines: int) -> None:
        """Power off the machines at once and discard their unsynced writes. They must be listed in ``loop_disks``."""
        for i in machines:
            if i not in self.loop_disks:
                raise BedError(f"m{i} has no disk that can lose power; add it to `loop_disks`")
        with ThreadPoolExecutor(max(1, len(machines))) as pool:  # before the disks; see `LoopDisk.lose_power`
            list(pool.map(self.kill_machine, machines))
        for i in machines:
            self.loop_disks[i].lose_power()
        for i in machines:
            if problem := self.loop_disks[i].mount_again():
                raise BedError(problem)

    def _boot(self, machine: Machine) -> subprocess.Popen[bytes] | None:
        """Power on the machine, and return the process that starts Ray on it."""
        if machine.up:
            raise BedError(f"{machine.name} is already up")
        self._power_on(machine)
        for source, target in self._network_cuts:
            if target == machine.index:
                self._drop_packets(source, target)
        return self._start_ray(machine, self._ray_options) if self._ray_options is not None else None

    def _power_on(self, machine: Machine) -> None:
        mounts = [
            f"mount --bind {machine.disk} {self.data}",
            f"mount --bind {machine.room / 'ray'} {self._ray_dir}",
            *(f"umount {loop.mount_point}" for loop in self.loop_disks.values()),  # otherwise they stay busy
            f"mount -t tmpfs -o size={SHARED_MEMORY} tmpfs /dev/shm",
            f"hostname {machine.name}",
        ]
        machine.boots += 1
        ready = machine.room / f"boot-{machine.boots}"
        script = f'{" && ".join(mounts)} && touch {ready} && exec "$0" -S -E -c "$1"'
        namespaces = ["--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--mount-proc", "--kill-child"]
        machine.holder = subprocess.Popen(
            [
                "setpriv",
                "--pdeathsig",
                "KILL",
                "unshare",
                *namespaces,
                "sh",
                "-c",
                script,
                sys.executable,
                _INIT_SCRIPT,
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        wait_for(ready.exists, 20.0, f"the namespaces of {machine.name} did not become ready")
        machine.init = int(Path(f"/proc/{machine.holder.pid}/task/{machine.holder.pid}/children").read_text())
        self._connect(machine)

    def _connect(self, machine: Machine) -> None:
        """Connect the machine to the network. Its devices are removed along with the machine."""
        cable = f"{self.network}{machine.index}b{machine.boots}"[:15]
        inside = ["nsenter", "-t", str(machine.init), "--net", "--"]
        delay_ms, jitter_ms = self.delay.outgoing_ms(machine.index)
        if self._delay_line is None:
            _run("ip", "link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", str(machine.init))
            _run("ip", "link", "set", cable, "master", self.network, "up")
            if delay_ms:
                _run(*inside, *netem_command("eth0", delay_ms, jitter_ms))
        else:
            try:
                self._delay_line.attach(cable, machine.mac, delay_ms, jitter_ms)
            except OSError as error:
                raise BedError(
                    f"cannot connect {machine.name} to the delay line: {error}. Network delay requires netem (the "
                    f"sch_netem kernel module and tc) or {TUN_DEVICE}"
                ) from error
            _run("ip", "link", "set", cable, "netns", str(machine.init))
            _run(*inside, "ip", "link", "set", cable, "name", "eth0", "address", machine.mac, "txqueuelen", "10000")
        if self.delay:
            _run(*inside, *tcp_buffers_command())
        _run(*inside, "ip", "link", "set", "lo", "up")
        _run(*inside, "ip", "addr", "add", f"{machine.address}/16", "dev", "eth0")
        _run(*inside, "ip", "link", "set", "eth0", "up")

    def _start_ray(self, machine: Machine, options: RayOptions) -> subprocess.Popen[bytes]:
        command = [
            *("nice", "-n", str(START_NICENESS)),
            *(*ray_command(), "start"),
            f"--node-ip-address={machine.address}",
            "--num-cpus=1",
            f"--object-store-memory={OBJECT_STORE_BYTES}",
            f"--labels={','.join(f'{key}={value}' for key, value in machine.labels.items())}",
            f"--temp-dir={self._ray_dir}",
            "--include-log-monitor=false",
            "--disable-usage-stats",
        ]
        if machine.index == HEAD:
            command += ["--head", f"--port={RAY_PORT}", "--include-dashboard=false"]
        else:
            command += [f"--address={self.head}"]
        environment = {}
        if machine.index == HEAD and options.durable_head:
            environment = {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": str(self.data / "gcs")}
        # Not tied, because Ray's processes must outlive `ray start`. They terminate with the machine.
        return self.popen(machine.index, command, environment=environment, log=machine.room / "start.log", tied=False)

    def _wait_for_ray(self, machine: Machine, process: subprocess.Popen[bytes] | None, attempt: int = 1) -> None:
        """Wait until Ray is running. Reboot the machine if startup fails, which can happen on a busy computer."""
        if process is None or self._ray_options is None:
            return
        try:
            code = process.wait(seconds_left(START_SECONDS))
        except subprocess.TimeoutExpired:
            if deadline_expired():
                raise BedError(f"Ray is still starting on {machine.name}") from None
            process.kill()
            code = -1
        if code == 0:
            while any(map(_reset_priority, self.processes(machine.index))):
                pass  # a process may have just started another one
            if self._ray_options.cores and machine.index != HEAD:
                processes = [each.id for each in self.processes(machine.index)]
                cpu_limits.limit(f"{self.network}-{machine.name}", self._ray_options.cores, processes)
        elif attempt < START_ATTEMPTS:
            self.kill_machine(machine.index)
            self._wait_for_ray(machine, self._boot(machine), attempt + 1)
        else:
            self.kill_machine(machine.index)  # so that it can be started again
            output = (machine.room / "start.log").read_text(errors="replace")
            raise BedError(f"Ray did not start on {machine.name} (exit code {code}):\n{output[-3000:]}")

    # --- commands on a machine ----------------------------------------------------------------------------------------

    def environment(self) -> dict[str, str]:
        """Return the environment for processes on the machines, including rayraft's path and the cluster token."""
        root = str(Path(__file__).resolve().parents[4])
        path = [root, str(self._hidden_modules), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
        return {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(dict.fromkeys(entry for entry in path if entry)),
            "RAY_ADDRESS": self.head,
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": self._ray_auth_token,
            "RAY_enable_worker_prestart": "0",
            "RAY_worker_niceness": "0",  # Ray's default of 15 would starve the actors on a shared computer
            "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
            **self._offline_environment,
            **(self._ray_options.environment if self._ray_options is not None else {}),
        }

    def popen(
        self,
        i: int,
        command: Sequence[str],
        *,
        environment: Mapping[str, str] | None = None,
        log: Path | None = None,
        tied: bool = True,
        **options: Any,
    ) -> subprocess.Popen[bytes]:
        """Start a command on machine ``i``. If ``tied``, the command dies when the returned process is killed."""
        words = [*self.machines[i].enter(), *(("setpriv", "--pdeathsig", "KILL") if tied else ()), *command]
        variables = self.environment() | dict(environment or {})
        if self._ray_options is not None and self._ray_options.tls:
            variables |= self.authority.ray_environment(self.machines[i].address)
        if not self.machines[i].has_rayraft:
            variables["PYTHONPATH"] = f"{self.machines[i].room}{os.pathsep}{self._hidden_modules}"
        with contextlib.ExitStack() as stack:
            if log is not None:
                options |= {"stdout": stack.enter_context(log.open("ab")), "stderr": subprocess.STDOUT}
            return subprocess.Popen(words, env=variables, stdin=subprocess.DEVNULL, **options)

    def run(self, i: int, command: Sequence[str], *, timeout_s: float = 120.0) -> str:
        """Run a command on machine ``i`` and return its output. Raise BedError if it fails or times out."""
        process = self.popen(i, command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        try:
            stdout, stderr = process.communicate(timeout=seconds_left(timeout_s))
        except subprocess.TimeoutExpired:
            process.kill()
            stdout, stderr = process.communicate()
            raise BedError(
                f"{command} on m{i} timed out after {timeout_s} s:\n{(stdout + stderr).decode()[-3000:]}"
            ) from None
        if process.returncode:
            raise BedError(
                f"{command} on m{i} failed with exit code {process.returncode}:\n{(stdout + stderr).decode()[-3000:]}"
            )
        return stdout.decode()

    def call(self, i: int, function: Callable[..., Any], *arguments: Any, timeout_s: float = 120.0) -> Any:
        """Call a function in a new Ray driver on machine ``i``, and return its result or raise its exception.

        Raise BedError if the driver itself fails or times out.
        """
        with Driver(self, i, timeout_s) as driver:
            return driver.call(function, *arguments)

    def begin_call(self, i: int, function: Callable[..., Any], *arguments: Any) -> subprocess.Popen[bytes]:
        """Start a `call` in the background, and return the driver's process just before it calls the function."""
        return Driver(self, i).detach(function, *arguments)

    def round_trip_ms(self, a: int, b: int, samples: int = round_trip.SAMPLES) -> float:
        """Measure the median round-trip time from machine ``a`` to ``b``. Raise BedError if ``b`` is unreachable."""
        arguments = [self.machines[b].address, str(CLOSED_PORT), str(samples)]
        return 1000 * float(self.run(a, [sys.executable, "-I", "-S", round_trip.__file__, *arguments]))

    def processes(self, i: int, title: str = "") -> list[Process]:
        """Return the processes on machine ``i`` whose command line starts with ``title``."""
        machine = self.machines[i]
        if not machine.up:
            return []
        namespace = os.readlink(f"/proc/{machine.init}/ns/pid")
        pids = [int(name) for name in os.listdir("/proc") if name.isdecimal()]
        return [
            process for pid in pids if (process := _read_process(pid, namespace)) and process.command.startswith(title)
        ]

    # --- faults -------------------------------------------------------------------------------------------------------

    def cut(self, a: int, b: int, direction: Direction = Direction.BOTH) -> None:
        """Drop the packets between machines ``a`` and ``b``, in one or both directions."""
        if direction is not Direction.BACK:
            self._cut_one_way(a, b)
        if direction is not Direction.FORTH:
            self._cut_one_way(b, a)

    def isolate(self, i: int, direction: Direction = Direction.BOTH) -> None:
        """Isolate machine ``i`` from all others. FORTH drops only outbound packets, BACK only inbound ones."""
        for other in self.machines:
            if other != i:
                self.cut(i, other, direction)

    def bridge(self, left: Sequence[int], right: Sequence[int]) -> None:
        """Partition ``left`` from ``right``. A machine in neither list can still reach both sides."""
        for a in left:
            for b in right:
                self.cut(a, b)

    def heal(self) -> None:
        """Undo all network cuts."""
        self._network_cuts.clear()
        for machine in self.machines.values():
            if machine.up:
                _run(*machine.enter(processes=False), "iptables", "-w", "-F", "INPUT")

    def _cut_one_way(self, source: int, target: int) -> None:
        if (source, target) not in self._network_cuts:
            self._network_cuts.add((source, target))
            if self.machines[target].up:
                self._drop_packets(source, target)

    def _drop_packets(self, source: int, target: int) -> None:
        rule = ["-A", "INPUT", "-s", self.machines[source].address, "-j", "DROP"]
        _run(*self.machines[target].enter(processes=False), "iptables", "-w", *rule)

    def fail_sync(self, i: int, process: Process) -> None:
        """Make the next sync of ``process`` on machine ``i`` fail, and wait until it has. Otherwise raise BedError."""
        if reason := sync_errors.why_not():
            raise BedError(reason)
        try:
            failed = sync_errors.fail_next_sync(process.id)
        except OSError as error:
            raise BedError(str(error)) from error
        if not failed.wait(sync_errors.TRACE_TIMEOUT_SECONDS):
            raise BedError(
                f"process {process.inner_id} on m{i} did not sync within {sync_errors.TRACE_TIMEOUT_SECONDS} s"
            )

    def erase_host_watermarks(self, i: int) -> None:
        """Make machine ``i`` forget its nodes' last writes. A real reboot does, but here the boot ID stays."""
        for path in (self.machines[i].room / "ray").glob("session_*/rayraft-*"):
            path.unlink(missing_ok=True)

    def fill(self, i: int) -> None:
        """Fill the disk of machine ``i``, which must be listed in ``disk_bytes``."""
        if i not in self.small_disks:
            raise BedError(f"m{i} has no disk of its own to fill; add it to `disk_bytes`")
        with contextlib.suppress(OSError), (self.machines[i].disk / "ballast").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(64 << 10))

    def make_room(self, i: int) -> None:
        """Free the space that `fill` used."""
        (self.machines[i].disk / "ballast").unlink(missing_ok=True)


class Driver:
    """A Ray driver on one of the machines, which calls one function at a time.

    The end of a ``with`` block lets it exit normally. An exception or `close` kills it.
    """

    def __init__(self, machines: Machines, i: int, timeout_s: float = 120.0) -> None:
        """``timeout_s`` applies to each call, and to the exit."""
        self._machine, self._timeout_s = i, timeout_s
        self._log = machines.shared / f"driver-{secrets.token_hex(4)}.log"
        self._connection, far = multiprocessing.Pipe()
        with far:
            command = [sys.executable, "-m", "rayraft.lab.chaos.testbed.remote", str(far.fileno())]
            self._process = machines.popen(i, command, log=self._log, pass_fds=[far.fileno()])

    def __enter__(self) -> Driver:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.close()
            return
        self._connection.close()
        try:
            if code := self._process.wait(seconds_left(self._timeout_s)):
                raise self._failure(f"exited with code {code}")
        except subprocess.TimeoutExpired:
            raise self._failure("did not exit in time") from None

    @property
    def is_closed(self) -> bool:
        return self._connection.closed

    def close(self) -> None:
        self._connection.close()
        self._process.kill()
        self._process.wait()

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return the function's result or raise its exception. Raise BedError if the driver fails or times out."""
        name, timeout_s = getattr(function, "__name__", function), seconds_left(self._timeout_s)
        try:
            self._connection.send_bytes(cloudpickle.dumps((function, arguments)))
            if not self._connection.poll(timeout_s):
                raise self._failure(f"timed out after {timeout_s:.0f} s in {name}")
            result, error = cloudpickle.loads(self._connection.recv_bytes())
        except EOFError, OSError:
            raise self._failure(f"exited in {name}") from None
        if error is not None:
            raise error
        return result

    def detach(self, function: Callable[..., Any], *arguments: Any) -> subprocess.Popen[bytes]:
        """Begin a last call once Ray is connected, and return the process without waiting for the result."""
        self.call(os.getpid)
        with self._connection:
            self._connection.send_bytes(cloudpickle.dumps((function, arguments)))
        return self._process

    def _failure(self, what: str) -> BedError:
        self.close()
        return BedError(f"the driver on m{self._machine} {what}:\n{self._log.read_text(errors='replace')[-3000:]}")


@contextlib.contextmanager
def paused(process: Process) -> Iterator[None]:
    """Pause the process for the duration of the ``with`` block."""
    os.kill(process.id, signal.SIGSTOP)
    try:
        wait_for(lambda: _has_stopped(process), PAUSE_SECONDS, f"process {process.inner_id} did not pause")
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.id, signal.SIGCONT)


def _has_stopped(process: Process) -> bool:
    """A signal takes effect only once the process is scheduled."""
    try:
        return read_stat(process.id).state in "TtZ"
    except OSError:  # it has exited
        return True


def wait_for[T](probe: Callable[[], T | None], timeout_s: float, otherwise: str, every_s: float = 0.02) -> T:
    """Return the first truthy result of ``probe``. After ``timeout_s``, raise BedError with the text ``otherwise``."""
    timeout_s = seconds_left(timeout_s)
    deadline = time.monotonic() + timeout_s
    while not (result := probe()):
        if time.monotonic() > deadline:
            raise BedError(f"{otherwise} (waited {round(timeout_s, 1):g} s)")
        time.sleep(every_s)
    return result


def selector(indexes: Sequence[int]) -> dict[str, str]:
    """Return a label selector for these machines and their replacements."""
    return {INDEX_LABEL: f"in({','.join(map(str, indexes))})"}


def _address(index: int, generation: int = 0) -> str:
    return f"10.77.{generation % 256}.{index}"


def _reset_priority(process: Process) -> bool:
    """Reset the raised priority that a process inherited from Ray's startup. Return whether it was raised."""
    was_raised = False
    with contextlib.suppress(OSError):  # the process has exited
        for thread in map(int, os.listdir(f"/proc/{process.id}/task")):
            if os.getpriority(os.PRIO_PROCESS, thread) == START_NICENESS:
                os.setpriority(os.PRIO_PROCESS, thread, 0)
                was_raised = True
    return was_raised


def _read_process(pid: int, namespace: str) -> Process | None:
    """Return the process ``pid``, or None if it has exited or is in another namespace."""
    with contextlib.suppress(OSError):
        if os.readlink(f"/proc/{pid}/ns/pid") == namespace:
            status = Path(f"/proc/{pid}/status").read_text()
            inner = next(int(line.split()[-1]) for line in status.splitlines() if line.startswith("NSpid:"))
            command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
            return Process(pid, inner, command)
    return None


def _run(*words: str, check: bool = True) -> None:
    done = subprocess.run(words, capture_output=True, text=True, timeout=30, stdin=subprocess.DEVNULL)
    if check and done.returncode:
        raise BedError(f"{' '.join(words)}: {done.stderr.strip()}")
