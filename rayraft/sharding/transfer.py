"""The plan for one move: copy its rows to the target, let the source decide, and clean up on both sides."""

from contextlib import suppress
from functools import partial
from typing import Any, Final
from zlib import crc32

import msgspec

from rayraft.errors import BadCall, CommandFailed, QueryAborted
from rayraft.machine.formats.moves import EXPORT_SLOTS, IMPORT_SLOTS, is_exported_data
from rayraft.machine.sharding.attributes.commands import MERGE_ATTRIBUTES
from rayraft.machine.sharding.moves.commands import (
    BEGIN_SENDING,
    DECIDE_MOVE,
    DELETE_ROWS,
    END_RECEIVING,
    LEGACY,
    PREPARE_RESHARD,
    READ_PAGE,
    STAGE_FRAGMENT,
    STORE_PAGE,
    MoveStatus,
    decode_readiness,
)
from rayraft.machine.sharding.moves.definitions import MIXED_CLASSES_ADVICE
from rayraft.machine.sharding.moves.state import ABORTED, DELETING, DISCARDING, RECEIVED, RECEIVING, SENDING, Tally
from rayraft.machine.sharding.routing_table import Move, Table
from rayraft.sharding.attributes import check_source, hand_over_attributes, seed_shard
from rayraft.sharding.operations import CommandTimer, ShardCommand, Steps

INDEX_BATCH_KEYS: Final = 2_000  # keys; blocks a shard for a few milliseconds
PAGE_BYTES: Final = 1 << 20
FRAGMENT_BYTES: Final = 4 << 20  # well below the limit for one call
DELETE_BATCH_ROWS, DELETE_BATCH_BYTES = 2_000, 8 << 20


class Transfer:
    """Drives a move from whichever phase it is in. Other processes may drive it at the same time."""

    def __init__(self, move: Move, timer: CommandTimer, *, allows_strays: bool = False, keys_mark: bytes = b"") -> None:
        """``allows_strays`` is for a move that takes a whole shard.

        ``keys_mark`` is that of the last move between the same shards.
        """
        self._move, self._timer, self._allows_strays = move, timer, allows_strays
        self.size = self.rows = self.compared_rows = 0  # what this process has copied, and what finding that cost
        self.keys_mark = keys_mark  # stands for the source's idempotency keys of all slots, once the target has them
        self.idempotency_keys = 0  # in the source, which searches them all for each move
        self.reloads = False  # whether both shards reload or search their whole object for each move
        self.reason: str | None = None  # why the move was aborted; empty if another attempt may succeed

    def run(self, table: Table, *, abort: bool = False) -> Steps[Table]:
        """Bring both shards to the end of the move, and return the table that records it.

        With ``abort``, the rows stay unless the source has already let go. Raises BadCall if the move is long over.
        """
        move = self._move
        source = yield from self._step(move.source, BEGIN_SENDING, move.slots)
        if source.phase == LEGACY:
            return (yield from self._finish_legacy_move(table))
        if source.phase == SENDING:
            source = yield from self._decide(None, "") if abort else self._copy_and_decide(source, table)
        target = yield from self._step(move.target, END_RECEIVING, source.phase != ABORTED, 0)
        if target.has_unmerged is True:  # within the move, because queries to all shards wait for its end
            with suppress(BadCall):  # the move must end. The plan then retries, and reports the error
                yield ShardCommand(move.target, MERGE_ATTRIBUTES, ())
        for shard, status in ((move.source, source), (move.target, target)):
            while status.phase in (DELETING, DISCARDING):
                status = yield from self._step(shard, DELETE_ROWS, _rows_to_delete(status))
        self.reason = source.reason if source.phase == ABORTED else None
        return table.cancelled() if source.phase == ABORTED else table.ended()

    def _step(self, shard: int, method: str, *args: Any) -> Steps[MoveStatus]:
        result = yield from self._timer.run(ShardCommand(shard, method, (self._move.number, *args)))
        return msgspec.msgpack.decode(result, type=MoveStatus)

    def _decide(self, receipt: Tally | None, reason: str, count: int = 0) -> Steps[MoveStatus]:
        return self._step(self._move.source, DECIDE_MOVE, receipt and list(receipt), reason, count)

    def _copy_and_decide(self, source: MoveStatus, table: Table) -> Steps[MoveStatus]:
        move, owners = self._move, table.owner_of_slots()
        try:
            if source.stray and not self._allows_strays:
                raise BadCall(source.stray)
            # A setting may have changed since the target joined. From now on, the source rejects such commands.
            if move.target not in owners:
                is_seeded = yield from seed_shard(
                    move.source, move.target, table, table.joined[move.target], self._stage
                )
                if not is_seeded:
                    return (yield from self._decide(None, ""))
            target = yield from self._copy(source, table)
            is_complete = target.phase == RECEIVED
            if is_complete and move.source not in owners:
                # A target that has all rows accepts fragments only under the next move's number.
                stage = partial(stage_fragments, move.target, move.number + 1, self._timer)
                is_complete = yield from hand_over_attributes(move, table, stage)
        except (BadCall, CommandFailed, QueryAborted) as error:
            return (yield from self._decide(None, str(error)))
        if not is_complete:
            return (yield from self._decide(None, ""))
        return (yield from self._decide(target.receipt, "", _rows_to_delete(target)))

    def _copy(self, source: MoveStatus, table: Table) -> Steps[MoveStatus]:
        """Send pages until the target has them all, or the move is decided. Return the target's status."""
        move, target = self._move, MoveStatus(RECEIVING)
        while target.phase == RECEIVING:
            marks = (self.keys_mark,) if self.keys_mark else ()
            arguments = move.number, target.cursor, PAGE_BYTES, *marks
            page = yield from self._timer.run(ShardCommand(move.source, READ_PAGE, arguments, is_query=True))
            if page is None:  # the source's leader has restarted
                index = ShardCommand(move.source, PREPARE_RESHARD, (INDEX_BATCH_KEYS,))
                while not decode_readiness((yield index)).is_indexed:
                    pass
                continue
            if not page:
                break
            if page.get("has unnamed"):
                yield from check_source(move.source, table)
            self.size, self.rows = self.size + len(page["data"]), self.rows + page["rows"]
            self.compared_rows = page["compared"]
            self.reloads |= page.get("reloads", False)
            self.idempotency_keys = page.get("keys", 0)
            checksum, rest = yield from self._stage(page["data"])
            target = yield from self._step(move.target, STORE_PAGE, move.slots, checksum, rest, [])
            if target.class_id != source.class_id:
                raise BadCall(
                    f"shard {move.source} runs {source.class_id}, but shard {move.target} runs {target.class_id}. "
                    f"{MIXED_CLASSES_ADVICE}"
                )
            if target.phase == RECEIVED:
                self.keys_mark = page.get("keys mark", b"")
        return target

    def _stage(self, data: bytes) -> Steps[tuple[int, bytes]]:
        return stage_fragments(self._move.target, self._move.number, self._timer, data)

    def _finish_legacy_move(self, table: Table) -> Steps[Table]:
        """Finish a move whose rows an older version has already taken out of the source."""
        move = self._move
        part = yield ShardCommand(move.source, EXPORT_SLOTS, (move.number, move.slots))
        if not is_exported_data(part):
            self.reason = part.decode()
            return table.cancelled(involves_target=False)
        checksum, rest = yield from self._stage(part)
        yield ShardCommand(move.target, IMPORT_SLOTS, (move.number, move.slots, rest, checksum))
        return table.ended()


def stage_fragments(shard: int, move: int, timer: CommandTimer, data: bytes) -> Steps[tuple[int, bytes]]:
    """Send all fragments of ``data`` but the last to a shard. Return the checksum and that fragment."""
    checksum, positions = crc32(data), range(0, max(1, len(data)), FRAGMENT_BYTES)
    for position in positions[:-1]:
        fragment = data[position : position + FRAGMENT_BYTES]
        yield from timer.run(ShardCommand(shard, STAGE_FRAGMENT, (move, checksum, position, fragment)))
    return checksum, data[positions[-1] :]


def _rows_to_delete(status: MoveStatus) -> int:
    return max(1, min(DELETE_BATCH_ROWS, DELETE_BATCH_BYTES * status.disk_rows // max(1, status.disk_bytes)))
