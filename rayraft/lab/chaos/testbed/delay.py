"""Network delay between simulated machines: its settings, and the commands that apply it.

Each machine delays its outgoing packets by half of its own round-trip time, so the round trip between two machines is
the mean of their values. The kernel's netem does this where it is available, and `delay_line` does it elsewhere.
"""

import math
import subprocess
from dataclasses import dataclass
from typing import Final

from rayraft.errors import BadConfiguration

MAX_DELAY_MS: Final = 1000.0  # beyond this, ARP and TCP handshakes time out before their first reply
# TCP sends one buffer per round trip. This allows about 600 MB/s at 50 ms; Linux's default allows less than 80 MB/s.
TCP_BUFFER_BYTES: Final = 64 << 20
NETEM_LIMIT_PACKETS: Final = 1_000_000  # counts the packets in flight, so the default of 1,000 would drop some


@dataclass(frozen=True, slots=True)
class Delay:
    """The network delay between machines. An instance is false if it adds no delay."""

    round_trips_ms: tuple[float, ...] = (0.0,)  # one value for all machines, or one for each
    jitter_ms: float = 0.0  # a round trip varies by up to this much in either direction

    def __post_init__(self) -> None:
        if not self.round_trips_ms or not all(0 <= each <= MAX_DELAY_MS for each in self.round_trips_ms):
            raise BadConfiguration(f"--delay-ms must be between 0 and {MAX_DELAY_MS:g}, not {self._listed!r}")
        if not 0 <= self.jitter_ms < math.inf:
            raise BadConfiguration(f"--jitter-ms must be 0 or more, not {self.jitter_ms:g}")
        if self.jitter_ms > max(self.round_trips_ms):
            raise BadConfiguration(
                f"--jitter-ms {self.jitter_ms:g} exceeds --delay-ms {self._listed}: "
                f"use a delay of at least {self.jitter_ms:g}, or less jitter"
            )

    @classmethod
    def parse(cls, delay_ms: str | float, jitter_ms: float = 0) -> Delay:
        """Parse one round-trip time, or a comma-separated list with one per machine. Raise BadConfiguration."""
        try:
            values = tuple(float(part) for part in str(delay_ms).split(","))
        except ValueError:
            raise BadConfiguration(
                "--delay-ms must be a round-trip time in milliseconds, such as 5, or one for each machine, such as "
                f"1,1,40, not {delay_ms!r}"
            ) from None
        return cls(values, float(jitter_ms))

    def check(self, machine_count: int) -> None:
        """Raise BadConfiguration unless there is one value for all machines, or one for each."""
        if len(self.round_trips_ms) not in (1, machine_count):
            raise BadConfiguration(
                f"--delay-ms {self._listed} has {len(self.round_trips_ms)} values for {machine_count} machines: "
                "give one value, or one for each machine"
            )

    def round_trip_ms(self, a: int, b: int) -> float:
        """Return the configured round-trip time between two machines, which are numbered from 1."""
        return self.outgoing_ms(a)[0] + self.outgoing_ms(b)[0] if a != b else 0.0

    def outgoing_ms(self, machine: int) -> tuple[float, float]:
        """Return the delay and jitter of a machine's outgoing packets. A machine added later is like the first."""
        own = self.round_trips_ms[machine - 1 if machine <= len(self.round_trips_ms) else 0]
        return own / 2, min(self.jitter_ms, own) / 2

    @property
    def _listed(self) -> str:
        return ",".join(f"{each:g}" for each in self.round_trips_ms)

    def __bool__(self) -> bool:
        return any(self.round_trips_ms)

    def __str__(self) -> str:
        per_machine = " by machine" if len(self.round_trips_ms) > 1 else ""
        jitter = f", {self.jitter_ms:g} ms jitter" if self.jitter_ms else ""
        return f"{self._listed} ms round trip{per_machine}{jitter}"


NO_DELAY: Final = Delay()


def netem_command(device: str, delay_ms: float, jitter_ms: float) -> list[str]:
    """Return the command that delays a device's outgoing packets."""
    times = [f"{round(each * 1000)}us" for each in (delay_ms, jitter_ms)]
    # With a rate, netem schedules each packet after the previous one, so jitter does not reorder them.
    options = ["limit", str(NETEM_LIMIT_PACKETS), "delay", *times, "rate", "100gbit"]
    return ["tc", "qdisc", "add", "dev", device, "root", "netem", *options]


def has_netem() -> bool:
    """Return whether netem works here, by trying it in a temporary network namespace."""
    command = ["unshare", "--net", *netem_command("lo", 1.0, 0.0)]
    return subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL, timeout=30).returncode == 0


def tcp_buffers_command() -> list[str]:
    """Return the command that raises the TCP buffer limits of its own network namespace."""
    sizes = f"4096 131072 {TCP_BUFFER_BYTES}"
    return ["sh", "-c", " && ".join(f"echo {sizes} > /proc/sys/net/ipv4/tcp_{kind}mem" for kind in "rw")]
