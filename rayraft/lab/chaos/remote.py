"""The remote side of `Machines.call`: a Ray driver that calls one function and stores its result or exception."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import cloudpickle
import ray

from rayraft.lab.chaos.machines import BEGUN


def main(file: Path) -> None:
    function, arguments = cloudpickle.loads(file.read_bytes())
    outcome: tuple[object, BaseException | None]
    try:
        ray.init(address="auto", log_to_driver=False, logging_level=logging.ERROR)
        file.with_suffix(BEGUN).touch()
        outcome = (function(*arguments), None)
    except Exception as error:
        outcome = (None, error)
    file.write_bytes(cloudpickle.dumps(outcome))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
