"""Wait for pending commands when a process or task exits, so that they are not silently lost."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from math import inf

from rayraft.client.results import Packet

log = logging.getLogger("rayraft")
WARN_AFTER_SECONDS = 2.0  # how long to wait before logging a warning
WAIT_WITHOUT_TIMEOUT_SECONDS = 30.0  # for commands with an infinite timeout, because the process must exit
ALREADY_REPORTED_DEADLINE = -inf  # the deadline of a packet that has been logged and need not be waited for again


def wait_for_replies(packets: Collection[Packet], event: str) -> None:
    """Wait until the commands in ``packets`` have replies or time out, and log how many have no reply.

    ``event`` describes what is exiting, for the log. Ctrl-C cancels the wait, and it is not resumed.
    """
    packets = [packet for packet in packets if packet.deadline != ALREADY_REPORTED_DEADLINE]
    if not packets:
        return
    try:
        _wait(packets, time.monotonic() + WARN_AFTER_SECONDS)
        now = time.monotonic()
        left = max(WAIT_WITHOUT_TIMEOUT_SECONDS if each.deadline == inf else each.deadline - now for each in packets)
        if left > 0 and (commands := _describe_pending(packets)):
            text = "%s still pending: %s will wait up to %.0f s (press Ctrl-C to stop waiting)%s"
            log.warning(text, commands, event, left, _missing_reply_reasons(packets))
            _wait(packets, now + left)
    finally:
        report_unanswered(packets, event)


def _wait(packets: list[Packet], until: float) -> None:
    for packet in packets:
        packet.wait(max(0.0, min(packet.deadline, until) - time.monotonic()))


def report_unanswered(packets: Collection[Packet], event: str) -> None:
    """Log how many commands have no reply, once per packet. ``event`` describes what ended the wait."""
    if commands := _describe_pending(packets):
        log.warning(
            "%s received no reply before %s and may or may not take effect%s",
            commands,
            event,
            _missing_reply_reasons(packets),
        )
    for packet in packets:
        packet.deadline = ALREADY_REPORTED_DEADLINE
        if not packet.done:
            packet.mark_retrieved()


def _describe_pending(packets: Collection[Packet]) -> str:
    """Return a count such as "3 commands", or an empty string if there are none to report."""
    count = sum(
        packet.sent_call_count for packet in packets if not packet.done and packet.deadline != ALREADY_REPORTED_DEADLINE
    )
    if not count:
        return ""
    return "1 command" if count == 1 else f"{count} commands"


def _missing_reply_reasons(packets: Collection[Packet]) -> str:
    """Return the known reasons for the missing replies, one sentence per client."""
    reasons = {str(packet.node_errors) for packet in packets if packet.node_errors is not None and not packet.done}
    return "".join(f". {why}" for why in sorted(reasons) if why)
