"""Waits for commands without an answer when a process or a task ends, because they would be lost in silence."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from math import inf

from rayraft.client.results import Packet

log = logging.getLogger("rayraft")
SILENT_SECONDS = 2.0  # before the log says what is waited for
REPORTED = -inf  # the deadline of a packet that nobody need wait for again, because the log has reported it


def wait_for_answers(packets: Collection[Packet], end: str) -> None:
    """Wait until the commands in ``packets`` have been answered or their deadlines have passed. Log how many have not.

    ``end`` names what is ending, for the log. Ctrl-C stops the waiting, and it does not begin again.
    """
    packets = [packet for packet in packets if packet.deadline != REPORTED]
    if not packets:
        return
    try:
        _wait(packets, time.monotonic() + SILENT_SECONDS)
        left = max(packet.deadline for packet in packets) - time.monotonic()
        if left > 0 and (commands := _unanswered(packets)):
            text = "%s without an answer yet: %s waits %.0f s at most (Ctrl-C stops the waiting)%s"
            log.warning(text, commands, end, left, _reasons(packets))
            _wait(packets)
    finally:
        report_unanswered(packets, end)


def _wait(packets: list[Packet], until: float = inf) -> None:
    for packet in packets:
        packet.wait(max(0.0, min(packet.deadline, until) - time.monotonic()))


def report_unanswered(packets: Collection[Packet], end: str) -> None:
    """Log how many commands have no answer, once for each packet. ``end`` names what has ended the waiting."""
    if commands := _unanswered(packets):
        log.warning("%s had no answer by %s, and may or may not take effect%s", commands, end, _reasons(packets))
    for packet in packets:
        packet.deadline = REPORTED


def _unanswered(packets: Collection[Packet]) -> str:
    """Return "3 commands", or nothing if there are none to report."""
    count = sum(packet.sent_calls for packet in packets if not packet.done and packet.deadline != REPORTED)
    return f"{count} command{'s' if count > 1 else ''}" if count else ""


def _reasons(packets: Collection[Packet]) -> str:
    """Return why there are no answers, as far as known, in one sentence for each client."""
    troubles = {str(packet.trouble) for packet in packets if packet.trouble is not None and not packet.done}
    return "".join(f". {why}" for why in sorted(troubles) if why)
