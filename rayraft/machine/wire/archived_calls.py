"""The envelope of a call whose reply must wait until everything that it reflects is in the archive.

An enveloped command or query is sent as a query, and an enveloped poll as a poll. The leader executes the call as usual
and holds a successful reply back. Besides the call's usual replies, it may send:

- FAILED with ArchiveUnavailable if the upload is failing. The call may have been applied, so retry it unchanged.
- REFUSED with a node error if the group has no archive or is fenced. Retrying is pointless.
"""

import enum

ENVELOPE_PREFIX = b"\xc1"  # not a `Consistency`, and never valid MessagePack


class ArchivedCall(enum.IntEnum):
    COMMAND = 1
    QUERY = 2
    POLL = 3
    RELEASE = 4  # no payload: stop accepting commands, archive the rest, and let another cluster take over at once


def envelop(kind: ArchivedCall, call: bytes = b"") -> bytes:
    return b"%s%c%s" % (ENVELOPE_PREFIX, kind, call)
