"""Measure the network round trip to another machine.

Simulated machines run this file as a script, which must therefore import only the standard library.
"""

import contextlib
import socket
import statistics
import sys
import time
from typing import Final

SAMPLES: Final = 21
TIMEOUT_SECONDS: Final = 5.0


def measure_round_trip(address: str, port: int, samples: int = SAMPLES) -> float:
    """Return the median time of a TCP handshake in seconds. Raise OSError if the machine is unreachable.

    The remote kernel accepts or refuses the connection by itself, so the port may be closed, and the result does not
    depend on how busy the remote processes are.
    """
    family, kind, _, _, target = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
    times = []
    for _ in range(1 + samples):
        with socket.socket(family, kind) as probe:
            probe.settimeout(TIMEOUT_SECONDS)
            begin = time.perf_counter()
            with contextlib.suppress(ConnectionRefusedError):
                probe.connect(target)
            times.append(time.perf_counter() - begin)
    return statistics.median(times[1:])  # the first includes an ARP lookup


if __name__ == "__main__":
    try:
        print(measure_round_trip(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
    except OSError as error:
        sys.exit(f"{sys.argv[1]} is unreachable: {error}")
