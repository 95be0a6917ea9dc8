"""A signal handler that raises leaves no lock held."""

import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rayraft
from rayraft.client.process.interrupts import SafeCondition
from rayraft.util.locks import new_lock, new_rlock

# With the plain locks of Python 3.14, over a third of these signals leave the lock held.
INTERRUPT_OFTEN = """
import signal
from rayraft.client.process.interrupts import SafeCondition
from rayraft.util.locks import new_lock, new_rlock

def interrupt(make):
    lock = make()
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.00005)
        while True:
            with lock:
                pass
    except KeyboardInterrupt:
        return lock.locked() if make is new_lock else lock._is_owned()

signal.signal(signal.SIGALRM, signal.default_int_handler)
print([sum(interrupt(make) for _ in range(500)) for make in (new_lock, new_rlock, SafeCondition)])
"""
# The packages that run on a user's thread whenever it makes a call.
CALLING = "client", "coordination", "gateway", "links", "ray/client", "ray/discovery", "sharding", "testing"


def test_real_signals_leave_no_lock_held() -> None:
    assert subprocess.check_output([sys.executable, "-c", INTERRUPT_OFTEN], text=True, timeout=100) == "[0, 0, 0]\n"


def test_lock_is_held_only_within_its_block() -> None:
    lock = new_lock()
    with lock:
        assert lock.locked()
        assert not lock.acquire(blocking=False)
    assert not lock.locked()


def test_condition_frees_a_reentered_lock_while_it_waits() -> None:
    lock = new_rlock()
    changed = SafeCondition(lock)

    def notify() -> None:
        with lock:
            changed.notify()

    with ThreadPoolExecutor(1) as pool, lock, changed:
        pool.submit(notify)
        assert changed.wait(threading.TIMEOUT_MAX)
    assert not lock._is_owned()


def test_code_that_makes_calls_creates_no_plain_lock() -> None:
    root = Path(rayraft.__file__).parent
    files = [file for package in CALLING for file in (root / package).rglob("*.py")]
    plain = re.compile(r"(?<!waiter = )threading\.R?Lock\(|[=(]threading\.R?Lock\)")  # no ``with`` takes a waiter
    assert files
    assert [file for file in files if plain.search(file.read_text())] == []
