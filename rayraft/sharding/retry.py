"""Retry a refused call at most once, however many threads and tasks wait for it."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Generator
from concurrent.futures import Future, wait
from typing import Any

from rayraft.client.interrupts import wait_for


class SharedRetry:
    """One retry, on its own thread, so that a waiter's timeout or cancellation cannot interrupt it.

    All waiters get the same outcome. In particular, a call that was reported as not sent is never sent later.
    """

    def __init__(self) -> None:
        self._claim, self._outcome = threading.Lock(), Future[None]()
        self._outcome.set_running_or_notify_cancel()  # a running future cannot be cancelled

    def start(self, resend: Callable[[], None]) -> SharedRetry:
        """Run ``resend``, unless another waiter has."""
        if not self._claim.locked():
            run = contextvars.copy_context().run
            threading.Thread(target=run, args=(self._run, resend), name="rayraft-retry", daemon=True).start()
        return self

    def _run(self, resend: Callable[[], None]) -> None:
        if self._claim.acquire(blocking=False):  # here, because Ctrl-C can interrupt `start`
            try:
                resend()
            except BaseException as error:
                self._outcome.set_exception(error)
            else:
                self._outcome.set_result(None)

    def wait(self, timeout_s: float) -> bool:
        """Return whether the call was resent in time, or raise the reason why it cannot be."""
        if is_done := wait_for(lambda seconds: bool(wait([self._outcome], seconds).done), timeout_s):
            self._outcome.result()
        return is_done

    def __await__(self) -> Generator[Any, None, None]:
        return asyncio.wrap_future(self._outcome).__await__()
