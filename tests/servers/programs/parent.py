"""Run each job from standard input in a child process. The arguments name the runner and the start method."""

import multiprocessing
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from application import kv, run


def jobs() -> Iterator[tuple[Any, ...]]:
    """Yield the arguments of `run`. Every other job is passed the handle; the rest use the module's."""
    with open(os.dup(0), "rb", buffering=0) as lines:  # a child would inherit the held lock of ``sys.stdin``
        for number, line in enumerate(lines):
            job = line.decode().strip()
            kv.increment.remote(f"submitted/{os.getpid()}")  # may be pending at the fork, and must not be repeated
            yield (job, kv) if number % 2 else (job,)
    assert kv.increment(f"submitted/{os.getpid()}", 0) == number + 1


def in_pool() -> None:
    with multiprocessing.Pool(2) as pool:  # ends by sending SIGTERM to the workers
        for result in [pool.apply_async(run, arguments) for arguments in jobs()]:
            result.get()


def in_executor() -> None:
    with ProcessPoolExecutor(2) as executor:
        for arguments in jobs():
            executor.submit(run, *arguments)


RUNNERS = {"pool": in_pool, "executor": in_executor}

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[2])
    multiprocessing.set_forkserver_preload(["application"])
    RUNNERS[sys.argv[1]]()
    assert kv.increment(f"finished/{os.getpid()}") == 1, "the children's exits leave the parent's session open"
