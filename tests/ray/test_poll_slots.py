"""Without links, each waiting poll occupies one of the node's threads."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import ray

import rayraft
from rayraft.machine.archived_calls import ArchivedCall, envelop
from rayraft.machine.feed import decode_poll_response, encode
from rayraft.machine.requests import Status
from rayraft.machine.spare_polls import decode_any_poll, spare_poll, without_spare_flag
from rayraft.ray.process.service import concurrency_groups


@pytest.mark.cluster
def test_standby_long_polls_sent_as_ray_calls_return_at_once_instead_of_blocking_a_thread(
    start_group: Callable[..., rayraft.Handle],
) -> None:
    coord = start_group(rayraft.Coordinator, "coord", nodes=1, settings=rayraft.Settings(links=False))
    node, poll = coord.cluster.actor(1), encode(spare_poll("@machine/1/process"))
    replies = ray.get([node.poll.remote(poll) for _ in range(concurrency_groups(links=False)["watch"] // 2)])
    assert {reply[0] for reply in replies} == {Status.OK}
    # A poll that has waited gets no state field, and one that is answered immediately gets an empty one.
    assert {decode_poll_response(reply[1:]).state for reply in replies} == {b""}


def test_standby_long_poll_is_made_non_blocking_even_when_wrapped_for_archive_durability() -> None:
    envelope = envelop(ArchivedCall.POLL)
    cleared = without_spare_flag(envelope + encode(spare_poll("@process")))
    assert cleared.startswith(envelope)
    assert not decode_any_poll(cleared[len(envelope) :]).spare
    assert without_spare_flag(cleared) == cleared
    assert without_spare_flag(b"malformed") == b"malformed"
