"""Compare a restored ledger with the replies that the destroyed cluster's writers received."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from rayraft.errors import ArchiveFenced
from rayraft.lab.chaos.archive.journal import LedgerLine, RestoredState, WriteReply


@dataclass(frozen=True, slots=True)
class Destruction:
    """What is known about a cluster that is gone. Times are Unix times."""

    initial: RestoredState  # what it started with
    replies: Sequence[WriteReply]
    destroyed_at: float
    max_window: float  # seconds
    outage_at: float | None = None  # when the store became unreachable
    was_taken_over: bool = False


@dataclass(frozen=True, slots=True)
class RestoreVerdict:
    acknowledged: int
    durable: int
    lost: int
    window: float  # seconds from the first lost acknowledgement to the end of the cluster
    violations: list[str]


def check_restore(old: Destruction, restored: RestoredState) -> RestoreVerdict:
    acknowledged = [reply for reply in old.replies if not reply.error]
    lost = [reply for reply in acknowledged if reply.position >= len(restored.lines)]
    # A cluster that is taken over runs on, but acknowledges nothing once it is fenced.
    end = max(reply.time for reply in acknowledged) if old.was_taken_over and lost else old.destroyed_at
    first_lost_at = min((reply.time for reply in lost), default=end)
    violations = [
        *_prefix_violations(old.initial.lines, acknowledged, restored.lines),
        *_token_violations(old.initial, acknowledged, restored),
    ]
    if durable := [reply for reply in lost if reply.durable]:
        violations.append(f'{len(durable)} writes with durability="archive" are lost, such as {_name(durable[0])}')
    # An outage excuses only the writes that were not yet due when it began.
    if (overdue := (old.outage_at or end) - first_lost_at) > old.max_window:
        violations.append(f"a write was not archived after {overdue:.2f} s; the limit is {old.max_window:.2f} s")
    if old.outage_at is not None and not any(reply.time > (old.outage_at + end) / 2 for reply in acknowledged):
        violations.append("the group stopped acknowledging writes during the store outage")
    if old.was_taken_over and (unfenced := unfenced_writers(old.replies)):
        violations.append(f"the old cluster did not raise ArchiveFenced for {', '.join(unfenced)}")
    durable_count = sum(reply.durable for reply in acknowledged)
    return RestoreVerdict(len(acknowledged), durable_count, len(lost), max(0.0, end - first_lost_at), violations)


def unfenced_writers(replies: Sequence[WriteReply]) -> list[str]:
    """Return the writers whose last reply is not ArchiveFenced."""
    last_errors = {reply.writer: reply.error for reply in replies}
    return sorted(writer for writer, error in last_errors.items() if error != ArchiveFenced.__name__)


def _prefix_violations(
    initial: list[LedgerLine], acknowledged: Sequence[WriteReply], lines: list[LedgerLine]
) -> list[str]:
    violations = []
    if lines[: len(initial)] != initial:
        violations.append(f"the ledger does not start with the {len(initial)} lines of the previous restore")
    for reply in acknowledged:
        if reply.position < len(lines) and lines[reply.position] != (reply.writer, reply.sequence, reply.token):
            violations.append(
                f"not a prefix: position {reply.position} has {lines[reply.position]}, not {_name(reply)}"
            )
            break
    counts = Counter((line.writer, line.sequence) for line in lines)
    if twice := next((line for line in lines if counts[line.writer, line.sequence] > 1), None):
        violations.append(f"{_name(twice)} was applied more than once")
    return violations


def _token_violations(initial: RestoredState, acknowledged: Sequence[WriteReply], restored: RestoredState) -> list[str]:
    violations, tokens = [], [line.token for line in restored.lines]
    if any(later <= earlier for earlier, later in pairwise(tokens)):
        violations.append("the fencing tokens in the ledger do not increase")
    highest = max([initial.first_token, *tokens, *(reply.token for reply in acknowledged)])  # including lost ones
    if restored.first_token <= highest:
        violations.append(f"fencing token {restored.first_token} was issued after token {highest}")
    return violations


def _name(write: WriteReply | LedgerLine) -> str:
    return f"write {write.sequence} of {write.writer}"
