"""The token that tells apart the calls of handles that share a client (`rayraft.client.pool`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class CallOwner:
    """Stands for one handle and those derived from it. Pending calls refer to it, so it keeps no handle alive."""

    __slots__ = ("__weakref__", "error", "provider")

    def __init__(self, provider: Callable[[], Any]) -> None:
        self.provider = provider  # a weak reference to the `ClientProvider`
        self.error: BaseException | None = None  # set, under the client's lock, when the handle is closed
