"""Errors are tracked for a reply that is already decoded, unless its only result is a value."""

from rayraft.client.results import Reply
from rayraft.machine.calls import Raised


def test_a_single_value_needs_no_tracking() -> None:
    assert not Reply(decoded=[1]).may_have_errors()


def test_an_error_is_tracked_at_any_position() -> None:
    error = Raised.of(KeyError("no"))
    assert Reply(decoded=[error]).may_have_errors()
    assert Reply(decoded=[1, error]).may_have_errors()
