"""The remote side of `Driver`: a Ray driver that calls the functions that it receives, until its connection closes."""

import contextlib
import logging
import sys
from multiprocessing.connection import Connection

import cloudpickle
import ray


def main(connection: Connection) -> None:
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            connection.send_bytes(cloudpickle.dumps(_call(connection.recv_bytes())))


def _call(request: bytes) -> tuple[object, Exception | None]:
    function, arguments = cloudpickle.loads(request)
    try:
        if not ray.is_initialized():
            ray.init(address="auto", log_to_driver=False, logging_level=logging.ERROR)
        return function(*arguments), None
    except Exception as error:
        return None, error


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
