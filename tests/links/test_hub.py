"""The thread that owns a hub carries out everything that other threads ask of it."""

from types import SimpleNamespace
from typing import Any

from rayraft.links.hub import Hub


def test_event_loop_can_still_be_woken_after_two_wakeups_race() -> None:
    hub = Hub(lambda *_: None, lambda _: None)
    ear: Any = hub._wakeup_receiver

    def hear_late(size: int) -> Any:
        hub.wake()
        return ear.recv(size)

    hub._wakeup_receiver = SimpleNamespace(recv=hear_late, close=ear.close)  # type: ignore[assignment]
    hub.wake()
    hub.poll(10.0)
    hub._wakeup_receiver = ear
    assert not hub._poller.poll(0), "both were heard"
    hub.wake()
    assert hub._poller.poll(0)
    hub.close()
