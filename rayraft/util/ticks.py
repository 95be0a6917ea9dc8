"""Timers that expire together in all the processes of a machine.

Python code runs several times slower after a sleep, because the caches are cold. The idle nodes of a machine run the
same periodic code, so they pay for that once if they wake at the same moment.
"""

import time


def seconds_to_next_tick(period: float) -> float:
    """Return the time until the machine's clock reaches a multiple of ``period``, which is at most ``period``."""
    return period - time.monotonic() % period
