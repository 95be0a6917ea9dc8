"""`rayraft.iterate`: paginated iteration over the items of a `KeyValue`."""

from collections import deque
from typing import Any

from rayraft.client.handle import Handle, supports_query
from rayraft.client.interception import ObjectCall, intercepted
from rayraft.client.waiting import LazyCall, WaitGenerator, wait, wait_async
from rayraft.errors import BadCall, QueryAborted


def iterate(kv: Handle, prefix: str = "", *, start: str = "", end: str | None = None, page_size: int = 1000) -> Items:
    """Iterate over the items of a `KeyValue` in key order, fetching one page at a time.

    ```python
    for key, value in rayraft.iterate(kv, "user/"):
        print(key, value)
    ```

    In a coroutine, use ``async for``. Each page is a separate query, so the items are not a snapshot: a key that exists
    throughout appears exactly once, and a key added or deleted during iteration may or may not appear.

    Args:
        kv: A handle for a `KeyValue`, which may be sharded.
        prefix: Include only keys with this prefix.
        start: The lower bound for keys, inclusive.
        end: The upper bound for keys, exclusive.
        page_size: Items per query. It is reduced if a page exceeds the reply size limit.

    Raises:
        BadCall: ``kv`` is not a `KeyValue` handle, a bound is not a string, or ``page_size`` is below 1.
    """
    if not isinstance(kv, Handle) or not (supports_query(kv, "scan") and supports_query(kv, "get_many")):
        raise BadCall(f"iterate takes a KeyValue handle, not {kv!r}: get one with rayraft.connect(name)")
    for name, bound in (("prefix", prefix), ("start", start), ("end", "" if end is None else end)):
        if not isinstance(bound, str):
            raise BadCall(f"{name} must be a string, not {bound!r}")
    if not isinstance(page_size, int) or page_size < 1:
        raise BadCall(f"page_size must be a positive integer, not {page_size!r}")
    return Items(kv, prefix, start, end, page_size)


class Items:
    """The iterator over key-value pairs that `iterate` returns. After an error it resumes where it left off.

    It uses only queries that every version of `KeyValue` supports.
    """

    def __init__(self, kv: Handle, prefix: str, start: str, end: str | None, page_size: int) -> None:
        self._kv, self._prefix, self._end, self._page_size = kv, prefix, end, page_size
        self._after = start or None
        self._needs_start = bool(start) and start.startswith(prefix)  # `scan` excludes the start key
        self._page: deque[tuple[str, Any]] = deque()
        self._exhausted = False

    def _query(self, name: str, *args: Any) -> WaitGenerator[Any]:
        def send(*args: Any) -> WaitGenerator[Any]:
            return (yield LazyCall(getattr(self._kv, name), *args))

        return intercepted(ObjectCall(f"{self._kv.name}.{name}", send, args, is_query=True))

    def _fill(self) -> WaitGenerator[None]:
        while not (self._page or self._exhausted):
            if self._needs_start:
                page = list((yield from self._query("get_many", [self._after])).items())
                self._needs_start = False
            else:
                try:
                    page = yield from self._query("scan", self._prefix, self._page_size, self._after)
                except QueryAborted:
                    if self._page_size == 1:
                        raise
                    self._page_size = max(1, self._page_size // 8)
                    continue
                self._exhausted = len(page) < self._page_size
            self._page.extend(item for item in page if self._end is None or item[0] < self._end)
            self._exhausted |= len(self._page) < len(page)
            if page:
                self._after = page[-1][0]

    def __iter__(self) -> Items:
        return self

    def __next__(self) -> tuple[str, Any]:
        if not self._page:
            wait(self._fill())
        if not self._page:
            raise StopIteration
        return self._page.popleft()

    def __aiter__(self) -> Items:
        return self

    async def __anext__(self) -> tuple[str, Any]:
        if not self._page:
            await wait_async(self._fill())
        if not self._page:
            raise StopAsyncIteration
        return self._page.popleft()
