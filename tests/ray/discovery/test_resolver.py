"""Lookups of an actor that may have been replaced."""

import threading
from types import SimpleNamespace

import pytest

from rayraft.ray.discovery import resolver
from rayraft.ray.discovery.resolver import MAX_BACKOFF, ActorResolver


def test_old_actor_handle_is_used_while_the_ray_head_is_down() -> None:
    head_is_back, changed = threading.Event(), threading.Event()
    actor = ActorResolver(lambda: head_is_back.wait() and "new", changed.set, "old")
    actor.on_call_failed()
    assert actor.handle == "old"
    head_is_back.set()
    assert changed.wait(60.0)
    assert actor.handle == "new"


def test_lookups_back_off_while_calls_keep_failing(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, lookups = [0.0], list[float]()
    monkeypatch.setattr(resolver, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    actor = ActorResolver(lambda: "old", lambda: None, "old")
    monkeypatch.setattr(actor, "_request_lookup", lambda: lookups.append(clock[0]))
    for tick in range(6000):
        clock[0] = tick / 10
        actor.on_call_failed()
    assert 0.9 * 600 / MAX_BACKOFF < len(lookups) < 1.1 * 600 / MAX_BACKOFF
    lookups.clear()
    actor.refresh()
    assert lookups
