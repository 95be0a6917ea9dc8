"""A DBOS application and its load generator, driven by `rayraft bench` with JSON lines on stdin.

The first line holds the database URL, which keeps the password off the command line.
"""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from dbos import DBOS

DATABASE_POOL_SIZE: Final = 20  # DBOS's default
STARTING_THREADS: Final = 4


@DBOS.step()  # type: ignore[untyped-decorator]
def echo(number: int) -> int:
    return number


@DBOS.workflow()  # type: ignore[untyped-decorator]
def timed_steps(count: int) -> list[float]:
    times = [time.perf_counter()]
    for number in range(count):
        echo(number)
        times.append(time.perf_counter())
    return times


@DBOS.workflow()  # type: ignore[untyped-decorator]
def three_steps(number: int) -> Any:
    return echo(echo(echo(number)))


def time_concurrent_runs(count: int) -> tuple[float, list[int]]:
    """Return the elapsed seconds and the results. The handles wait on futures, so there is no polling delay."""
    begin = time.perf_counter()
    handles = [DBOS.start_workflow(three_steps, number) for number in range(count)]
    results = [handle.get_result() for handle in handles]
    return time.perf_counter() - begin, results


def time_bulk_starts(count: int) -> tuple[float, list[int]]:
    """Like `time_concurrent_runs`, but several threads start the workflows, so their commits overlap."""
    with ThreadPoolExecutor(STARTING_THREADS) as pool:
        begin = time.perf_counter()
        handles = [*pool.map(partial(DBOS.start_workflow, three_steps), range(count))]
        results = [handle.get_result() for handle in handles]
        return time.perf_counter() - begin, results


def time_direct_calls(count: int) -> tuple[float, list[int]]:
    """Call the workflow from several threads, which saves the hand-off to DBOS's executor."""
    with ThreadPoolExecutor(STARTING_THREADS) as pool:
        begin = time.perf_counter()
        results = [*pool.map(three_steps, range(count))]
        return time.perf_counter() - begin, results


def time_best_pattern(count: int) -> tuple[float, list[int]]:
    return min(pattern(count) for pattern in (time_concurrent_runs, time_bulk_starts, time_direct_calls))


def main() -> None:
    DBOS(
        config={
            "name": "rayraft-bench",
            "system_database_url": json.loads(sys.stdin.readline())["url"],
            "sys_db_pool_size": DATABASE_POOL_SIZE,
            "max_executor_threads": DATABASE_POOL_SIZE,  # more would only queue for a connection and the GIL
            "db_engine_kwargs": {"pool_pre_ping": False},  # saves a round trip per transaction
            "enable_otlp": False,
            "log_level": "WARNING",
        }
    )
    DBOS.launch()
    print(json.dumps(True), flush=True)
    loads = {"steps": timed_steps, "runs": time_concurrent_runs, "bulk": time_best_pattern}
    for request in map(json.loads, sys.stdin):
        print(json.dumps(loads[request["load"]](request["count"])), flush=True)
    DBOS.destroy()


if __name__ == "__main__":
    main()
