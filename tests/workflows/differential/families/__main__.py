"""Checks many cases: ``python -m tests.workflows.differential.families FIRST COUNT``."""

import argparse
import logging
import sys
import time

from tests.workflows.differential.families.cases import SCENARIOS, Case


def main() -> int:
    parser = argparse.ArgumentParser(description="Check generated families of workflows.")
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, help="the number of cases")
    parser.add_argument("--scenario", choices=sorted({*SCENARIOS}), default="", help="default: chosen by the seed")
    options = parser.parse_args()
    logging.disable(logging.ERROR)
    failed, began, cpu = [], time.monotonic(), time.process_time()
    for seed in range(options.first, options.first + options.count):
        try:
            Case(seed, options.scenario).check()
        except AssertionError as error:
            failed.append(seed)
            print(error, flush=True)
    seconds, cpu = time.monotonic() - began, time.process_time() - cpu
    print(
        f"{options.count} cases in {seconds:.0f} s, {cpu / options.count:.3f} s of CPU each; failed: {failed or 'none'}"
    )
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
