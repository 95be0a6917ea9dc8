"""Coroutines that wait for one packet share a timer, and each keeps its own timeout."""

import asyncio
from math import inf

import pytest

from rayraft.client.results import Packet, Reply
from rayraft.errors import CommandTimeout


def test_coroutines_awaiting_one_reply_with_equal_timeouts_share_one_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.client.results.TIMER_SLACK_SECONDS", 1000.0)

    async def main() -> None:
        packet = Packet()
        tasks = [asyncio.ensure_future(packet.add(b"call", 1000.0)) for _ in range(3)]
        await asyncio.sleep(0)
        [timer] = asyncio.get_running_loop()._scheduled
        packet.complete(Reply(decoded=[1, 2, 3]))
        assert await asyncio.gather(*tasks) == [1, 2, 3]
        assert timer.cancelled()

    asyncio.run(main())


def test_each_await_keeps_its_own_timeout_when_others_expire_or_are_cancelled() -> None:
    async def main() -> None:
        packet = Packet()
        long, cancelled, short, last = (asyncio.ensure_future(packet.add(b"call", s)) for s in (1e3, 0.01, 0.01, inf))
        packet.seal()
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(CommandTimeout):
            await short
        packet.complete(Reply(decoded=[1, 2, 3, 4]))
        assert await asyncio.gather(long, last) == [1, 4]

    asyncio.run(main())
