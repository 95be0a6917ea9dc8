"""Which thread takes the answer to a Ray call. Ray's futures and its waiting are replaced."""

from concurrent.futures import Future
from typing import Any

import pytest
from ray.exceptions import GetTimeoutError

from rayraft.ray import pending
from rayraft.ray.pending import MAX_BLOCKING_WAIT_SECONDS, PendingCall


class Reference:
    """Replaces an object reference. ``outcome`` is the result of the call, or None as long as there is none."""

    def __init__(self, outcome: Any = None) -> None:
        self.outcome = outcome
        self.futures: list[Future[Any]] = []

    def future(self) -> Future[Any]:
        self.futures.append(Future())
        return self.futures[-1]


class Ray:
    """The parts of Ray that this module needs. Waiting takes no time."""

    def __init__(self) -> None:
        self.timeouts: list[float] = []
        self.runs = True

    def is_initialized(self) -> bool:
        return self.runs

    def get(self, reference: Reference, timeout: float) -> Any:
        self.timeouts.append(timeout)
        if reference.outcome is None:
            raise GetTimeoutError
        if isinstance(reference.outcome, BaseException):
            raise reference.outcome
        return reference.outcome

    def wait(self, references: list[Reference], num_returns: int, timeout: float) -> tuple[list[Reference], ...]:
        self.timeouts.append(timeout)
        ready = [reference for reference in references if reference.outcome is not None][:num_returns]
        return ready, [reference for reference in references if reference not in ready]


@pytest.fixture(autouse=True)
def ray(monkeypatch: pytest.MonkeyPatch) -> Ray:
    ray = Ray()
    monkeypatch.setattr(pending, "ray", ray)
    return ray


class Calls:
    """Pending calls, and what came of them: (name, answer)."""

    def __init__(self) -> None:
        self.taken: list[tuple[str, Any]] = []

    def __call__(self, name: str, reference: Reference) -> PendingCall:
        return PendingCall(reference, lambda answer: self.taken.append((name, answer)))


def test_waiting_thread_fetches_its_own_reply(ray: Ray) -> None:
    calls, reference = Calls(), Reference(b"yes")
    calls("a", reference).wait(0.5)
    assert calls.taken == [("a", b"yes")]
    assert not reference.futures, "Ray has nobody to tell"
    assert ray.timeouts == [MAX_BLOCKING_WAIT_SECONDS]


def test_wait_after_ray_shutdown_fails_without_calling_ray(ray: Ray) -> None:
    """Asking would start it again."""
    ray.runs = False
    calls, reference = Calls(), Reference(b"yes")
    calls("a", reference).wait()
    [(name, answer)] = calls.taken
    assert (name, type(answer)) == ("a", ConnectionError)
    assert not ray.timeouts
    assert not reference.futures


def test_wait_respects_a_short_timeout(ray: Ray) -> None:
    Calls()("a", Reference()).wait(0.001)
    assert ray.timeouts == [0.001]


def test_slow_reply_is_delivered_through_a_ray_future(ray: Ray) -> None:
    calls, reference = Calls(), Reference()
    calls("a", reference).wait()
    assert calls.taken == []
    (future,) = reference.futures
    future.set_result(b"late")
    assert calls.taken == [("a", b"late")]


def test_errors_are_delivered_to_the_callback_like_replies() -> None:
    calls, error = Calls(), ConnectionError("the node is gone")
    calls("a", Reference(error)).wait()
    reference = Reference()
    calls("b", reference).detach()
    reference.futures[0].set_exception(error)
    assert calls.taken == [("a", error), ("b", error)]


def test_detach_during_ray_shutdown_delivers_the_error() -> None:
    calls, error = Calls(), RuntimeError("the core worker is gone")

    def future() -> Future[Any]:
        raise error

    reference = Reference()
    reference.future = future  # type: ignore[method-assign]
    calls("a", reference).detach()
    assert calls.taken == [("a", error)]


def test_keyboard_interrupt_propagates_and_the_reply_still_arrives() -> None:
    calls, reference = Calls(), Reference(KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        calls("a", reference).wait()
    reference.futures[0].set_result(b"yes")
    assert calls.taken == [("a", b"yes")]
