"""A client outside the Ray cluster. It reads loads from stdin, and prints their results, as lines of JSON.

Its arguments are a gateway's URL, or a Ray Client address and a group's name.
"""

import json
import random
import sys
import time
from collections import deque
from typing import Any

from rayraft.bench.load.ycsb import key_name
from rayraft.bench.report.histogram import Histogram
from rayraft.connecting import connect

MIN_CALLS = 2  # a median needs this many


def run_puts(handle: Any, in_flight: int, batch: int, value_size: int, records: int, seconds: float) -> dict[str, Any]:
    """Send sequential puts, or `put_many` commands if ``batch`` is above 1. The result is like `etcd_load.go`'s."""
    rng, latencies, sent = random.Random(), Histogram(), deque[tuple[float, Any]]()
    count = max(batch, min(records, 2 * batch * in_flight)) if batch > 1 else 0
    items = [(key_name(record), rng.randbytes(value_size)) for record in range(count)]
    batches = [dict(items[first : first + batch]) for first in range(0, count - batch + 1, batch)]
    handle.put("warm", "up")
    begin = time.perf_counter()
    while (is_sending := time.perf_counter() - begin < seconds or len(latencies) < MIN_CALLS) or sent:
        if not batches:
            key, value = key_name(rng.randrange(records)), rng.randbytes(value_size)
            sent_at = time.perf_counter()
            handle.put(key, value)
        elif is_sending and len(sent) < in_flight:
            sent.append((time.perf_counter(), handle.put_many.remote(rng.choice(batches))))
            continue
        else:
            sent_at, reply = sent.popleft()
            reply.result()
        latencies.add(time.perf_counter() - sent_at)
    return {**latencies.as_json(), "seconds": time.perf_counter() - begin, "errors": 0}


def main(*arguments: str) -> None:
    replies, sys.stdout = sys.stdout, sys.stderr  # Ray prints to stdout
    if len(arguments) > 1:
        import ray

        ray.init(arguments[0], log_to_driver=False)
    with connect(arguments[-1]) as handle:
        for line in sys.stdin:
            print(json.dumps(run_puts(handle, **json.loads(line))), file=replies, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
