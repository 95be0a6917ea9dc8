"""Lets a `start` that finds a group running wait for the `start` that has resumed it, and may be about to upgrade it.

The marker is a key in Ray's key-value store. It expires, because its process may be killed.
"""

import time

from rayraft.ray.admin.deadlines import poll
from rayraft.ray.private import try_kv_store

KV_NAMESPACE = "rayraft-resuming"
POLL_SECONDS = 0.2


def mark_resuming(name: str, seconds: float) -> None:
    expiry = time.time() + seconds
    try_kv_store("put", name.encode(), str(expiry).encode(), namespace=KV_NAMESPACE)


def clear_resuming(name: str) -> None:
    try_kv_store("del", name.encode(), namespace=KV_NAMESPACE)


def wait_until_resumed(name: str) -> None:
    """Return once no `start` is resuming the object ``name``, or at the deadline."""
    for _ in poll(pause=POLL_SECONDS):
        expiry = try_kv_store("get", name.encode(), namespace=KV_NAMESPACE)
        if not expiry or float(expiry) < time.time():
            return
