"""The token that tells apart the calls of handles that share a client (`rayraft.client.process.pool`)."""

import weakref
from collections.abc import Callable
from typing import Any


class CallOwner:
    """Stands for one handle and those derived from it. Pending calls refer to it, so it keeps no handle alive."""

    __slots__ = ("__weakref__", "error", "keep_alives", "provider")

    def __init__(self, provider: Callable[[], Any]) -> None:
        self.provider = provider  # a weak reference to the `ClientProvider`
        self.error: BaseException | None = None  # set, under the client's lock, when the handle is closed
        self.keep_alives = weakref.WeakSet[Any]()  # each `OwnerKeepAlive` that closing the handle revokes
