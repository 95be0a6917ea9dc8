"""A user-space Ethernet switch that delays frames, for kernels without netem.

Each machine's network card is a TAP device, and one process moves the frames between them. The devices use
segmentation offload, so a frame carries up to 64 KiB while TCP still sees an ordinary MTU. A device exists only while
the process holds it open, and the process exits with its parent, so neither can leak.

The process runs this file as a script, which must therefore import only the standard library.
"""

import contextlib
import gc
import math
import os
import random
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from typing import Final

TUN_DEVICE: Final = "/dev/net/tun"
ATTACH_TIMEOUT_SECONDS: Final = 30.0
MAX_QUEUED_BYTES: Final = 256 << 20  # per machine; further frames are dropped, as by a real switch
# From linux/if_tun.h.
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_TAP_FLAGS: Final = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_OFFLOADS: Final = 0x01 | 0x02 | 0x04 | 0x08  # TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6, TUN_F_TSO_ECN
_DESTINATION: Final = slice(10, 16)  # the MAC address after the offload header, which is forwarded unchanged
_MAX_FRAME_BYTES: Final = 66_000
_ATTACH: Final = struct.Struct("6sdd")  # MAC address, delay and jitter in seconds


class DelayLine:
    """Starts and controls the switch process."""

    def __init__(self) -> None:
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control.settimeout(ATTACH_TIMEOUT_SECONDS)
        with theirs:
            command = ["setpriv", "--pdeathsig", "KILL", sys.executable, "-I", "-S", __file__]
            # In its own session, so that Ctrl-C leaves the network up while the machines shut down.
            self.process = subprocess.Popen(command, stdin=theirs.fileno(), start_new_session=True)

    def attach(self, device: str, mac: str, delay_ms: float, jitter_ms: float) -> None:
        """Create a TAP device and connect it, replacing any with the same MAC address. Raise OSError."""
        import fcntl  # not available on Windows

        with open(TUN_DEVICE, "r+b", buffering=0) as tap:
            fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _TAP_FLAGS))
            fcntl.ioctl(tap, _TUNSETOFFLOAD, _OFFLOADS)
            request = _ATTACH.pack(bytes.fromhex(mac.replace(":", "")), delay_ms / 1000, jitter_ms / 1000)
            socket.send_fds(self._control, [request], [tap.fileno()])
        if not self._control.recv(1):
            raise ConnectionError("its process has exited")

    def close(self) -> None:
        """Stop the process, which removes its devices."""
        self._control.close()
        self.process.kill()
        self.process.wait()


class Port:
    """One machine's connection to the switch, and the frames that it has sent but that are not yet due."""

    def __init__(self, fd: int, delay: float, jitter: float) -> None:
        self.fd, self._delay, self._jitter = fd, delay, jitter
        self._frames: deque[tuple[float, bytes]] = deque()
        self._queued_bytes = 0

    @property
    def next_due(self) -> float:
        return self._frames[0][0] if self._frames else math.inf

    def push(self, frame: bytes, now: float) -> None:
        if self._queued_bytes < MAX_QUEUED_BYTES:
            self._queued_bytes += len(frame)
            self._frames.append((now + self._delay + random.uniform(-self._jitter, self._jitter), frame))

    def pop(self) -> bytes:
        """Remove the oldest frame. A later frame waits for it even if it is due earlier, which preserves order."""
        _, frame = self._frames.popleft()
        self._queued_bytes -= len(frame)
        return frame


class Switch:
    """The event loop of the switch process."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._by_mac: dict[bytes, Port] = {}
        self._by_fd: dict[int, Port] = {}

    def run(self) -> None:
        """Forward frames until the control socket is closed."""
        control = self._control.fileno()
        while True:
            # Unlike poll and epoll, select takes its timeout in microseconds.
            ready, _, _ = select.select([*self._by_fd, control], (), (), self._deliver_due())
            for fd in ready:
                if fd != control:
                    self._receive(self._by_fd[fd])
                elif not self._attach():
                    return

    def _deliver_due(self) -> float | None:
        """Deliver the frames that are due, and return the time until the next one, if any."""
        now, earliest = time.monotonic(), math.inf
        for source in self._by_mac.values():
            while (due := source.next_due) <= now:
                self._deliver(source, source.pop())
            earliest = min(earliest, due)
        return None if earliest == math.inf else max(0.0, earliest - time.monotonic())

    def _deliver(self, source: Port, frame: bytes) -> None:
        mac = frame[_DESTINATION]
        is_multicast = mac[0] & 1
        for target in self._by_fd.values() if is_multicast else (self._by_mac.get(mac),):
            if target is not None and target is not source and target.fd >= 0:
                try:  # noqa: SIM105 (contextlib.suppress is slow, and this runs for every frame)
                    os.write(target.fd, frame)
                except OSError:  # the machine is starting or has been killed
                    pass

    def _receive(self, port: Port) -> None:
        try:
            port.push(os.read(port.fd, _MAX_FRAME_BYTES), time.monotonic())
        except BlockingIOError:
            pass
        except OSError:  # the device was removed along with its machine
            self._unplug(port)

    def _attach(self) -> bool:
        """Handle one request. Return False if the control socket is closed."""
        request, fds, _, _ = socket.recv_fds(self._control, _ATTACH.size, 1)
        if not request:
            return False
        mac, delay, jitter = _ATTACH.unpack(request)
        if mac in self._by_mac:
            self._unplug(self._by_mac[mac])
        os.set_blocking(fds[0], False)
        self._by_mac[mac] = self._by_fd[fds[0]] = Port(fds[0], delay, jitter)
        self._control.send(b"+")
        return True

    def _unplug(self, port: Port) -> None:
        """Close the port's device. Frames that it has already sent are still delivered."""
        if self._by_fd.pop(port.fd, None) is not None:
            os.close(port.fd)
            port.fd = -1


def _raise_priority() -> None:
    """Run ahead of the machines' processes, whose CPU use would otherwise add to the delay."""
    with contextlib.suppress(OSError), open("/proc/self/timerslack_ns", "w") as slack:
        slack.write("1")  # by default, timers fire up to 50 µs late
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, -20)
    with contextlib.suppress(OSError):  # containers often forbid real-time scheduling
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))


if __name__ == "__main__":
    _raise_priority()
    gc.disable()  # the loop creates no cycles, and a collection would delay frames
    Switch(socket.socket(fileno=sys.stdin.fileno())).run()
