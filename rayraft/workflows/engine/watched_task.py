"""An asyncio task that knows whether anybody has learned of its end."""

import asyncio
from collections.abc import Callable, Generator
from contextvars import Context
from typing import Any


class WatchedTask(asyncio.Task[Any]):
    """Notes every way in which a workflow can see that the task has finished. Cancelling the task is none of them."""

    _is_checked = False
    _watchers = 0  # the callbacks that its end has called or will call

    def has_unseen_result(self, value: object) -> bool:
        """Return whether the task has returned ``value``, and the workflow has never noticed."""
        if self._is_checked or self._watchers or self.is_pending() or self.cancelled():
            return False
        return super().exception() is None and super().result() is value

    def is_pending(self) -> bool:
        """The opposite of `done`, for rayraft's own use."""
        return not super().done()

    def add_own_callback(self, callback: Callable[[Any], object], context: Context) -> None:
        """Like `add_done_callback`, for rayraft's own use."""
        super().add_done_callback(callback, context=context)

    def done(self) -> bool:
        is_done = super().done()
        if is_done and self.get_loop().is_running():  # afterward, `asyncio.run` checks every task
            self._is_checked = True
        return is_done

    def result(self) -> Any:
        self._is_checked = True
        return super().result()

    def __await__(self) -> Generator[Any, None, Any]:
        result = yield from super().__await__()
        self._is_checked = True
        return result

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        self._watchers += 1
        super().add_done_callback(callback, **options)

    def remove_done_callback(self, callback: Any, /) -> int:
        removed = super().remove_done_callback(callback)  # none once the task has finished
        self._watchers -= removed
        return removed
