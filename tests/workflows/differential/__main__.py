"""``python -m tests.workflows.differential FIRST COUNT`` checks generated workflows, and prints each failure."""

import logging
import sys
import time
import traceback

import pytest

from tests.workflows.differential.runner import harness, modes_for


def main(first: int, count: int) -> int:
    seeds, failed, began = iter(range(first, first + count)), [], time.process_time()
    while True:
        with harness() as workflows:  # a new one after each failure, which may leave runs and locks behind
            for seed in seeds:
                try:
                    workflows.validate(seed, modes_for(seed))
                except Exception, pytest.fail.Exception:
                    failed.append(seed)
                    print(f"FAILED {seed}: {traceback.format_exc(-1)}", flush=True)
                    break
            else:
                break
    print(f"{count} cases at {(time.process_time() - began) / count:.2f} s of CPU each; failed: {failed}")
    return bool(failed)


if __name__ == "__main__":
    logging.getLogger("rayraft").setLevel(logging.CRITICAL)  # many cases fail on purpose
    sys.exit(main(*map(int, sys.argv[1:])))
