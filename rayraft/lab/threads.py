"""Background threads."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any


def start_daemon_thread(target: Callable[..., None], *arguments: Any) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, daemon=True)
    thread.start()
    return thread


@contextlib.contextmanager
def in_background(loop: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run ``loop`` in a thread during the block. It must return once its event is set."""
    stop = threading.Event()
    thread = start_daemon_thread(loop, stop)
    try:
        yield
    finally:
        stop.set()
        thread.join()
