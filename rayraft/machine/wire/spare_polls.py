"""Spare polls, which carry events while a process's regular poll is on its round trip."""

import msgspec

from rayraft.machine.api.change_feed import POLL_FROM_CURRENT_POSITION, Poll, encode
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop


class SparePoll(Poll, frozen=True, array_like=True):
    """A poll for the next events of a topic that arrive while no regular poll waits for them.

    The response is only an early copy: the next regular poll gets the same events.
    """

    spare: bool = False


def spare_poll(topic: str) -> SparePoll:
    return SparePoll("", POLL_FROM_CURRENT_POSITION, topic, exact=True, state=False, spare=True)


decode_any_poll = msgspec.msgpack.Decoder(SparePoll).decode  # a regular poll decodes with ``spare`` set to False


def without_spare_flag(data: bytes) -> bytes:
    """Turn an encoded spare poll into one that gets an immediate response without events. Leave others unchanged."""
    request = data.removeprefix(envelop(ArchivedCall.POLL))
    try:
        poll = decode_any_poll(request)
    except msgspec.DecodeError:  # the replica rejects it
        return data
    return data.removesuffix(request) + encode(msgspec.structs.replace(poll, spare=False)) if poll.spare else data
