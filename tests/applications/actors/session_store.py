"""Sessions that expire. It has async methods, an asyncio lock, a timer, and Pydantic defaults for IDs and times."""

import asyncio
import time
import uuid

import pydantic

import rayraft


class Session(pydantic.BaseModel):
    user: str
    ttl_s: float
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    created_at: float = pydantic.Field(default_factory=time.time)
    last_seen: float = pydantic.Field(default_factory=rayraft.now)
    requests: int = 0


class SessionStore:
    def __init__(self):
        self.sessions = {}
        self.sessions_lock = asyncio.Lock()

    @rayraft.command
    async def create_session(self, user, ttl_s):
        async with self.sessions_lock:
            session = Session(user=user, ttl_s=ttl_s)
            self.sessions[session.id] = session
            return session

    @rayraft.command
    async def touch_session(self, session_id):
        async with self.sessions_lock:
            session = await self.get_session(session_id)
            session.last_seen = rayraft.now()
            session.requests += 1
            return session

    @rayraft.query
    async def get_session(self, session_id):
        return self.sessions[session_id]

    @rayraft.query
    async def list_users(self):
        return [session.user for session in self.sessions.values()]

    @rayraft.command
    async def start_cleanup(self, interval_s):
        await self._remove_expired()
        rayraft.after(interval_s, self.start_cleanup, interval_s)

    async def _remove_expired(self):
        async with self.sessions_lock:
            now = rayraft.now()
            self.sessions = {key: each for key, each in self.sessions.items() if now < each.last_seen + each.ttl_s}
