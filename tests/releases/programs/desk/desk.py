"""A user's module with a ported Ray actor: locks, an async method, a guard, UUIDs and wall times."""

from __future__ import annotations

import asyncio
import threading

import rayraft


class Desk:
    def __init__(self) -> None:
        self.tickets: list[tuple[str, str, float, int]] = []
        self.lock, self.thread_lock = asyncio.Lock(), threading.RLock()

    @rayraft.command
    async def open(self, subject: str, attachment: bytes = b"") -> str:
        async with self.lock:
            ticket = str(rayraft.uuid4())
            self.tickets.append((subject, ticket, rayraft.wall_time(), len(attachment)))
        return ticket

    @rayraft.command(when=lambda self: bool(self.tickets))
    def take(self) -> str:
        with self.thread_lock:
            return self.tickets.pop(0)[0]

    @rayraft.query
    def everything(self) -> list[tuple[str, str, float, int]]:
        return self.tickets
