"""A run's messages. Cancellations and retries never lose a message that `receive` has not returned."""

import asyncio
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from rayraft.client.waiting import WaitGenerator, wait_async
from rayraft.coordination.mailbox import request
from rayraft.errors import CommandTimeout, LockLost
from rayraft.machine.coordination.runs import MAIL, RUNS
from rayraft.util.locks import new_lock
from rayraft.workflows.engine.branch import Branch
from rayraft.workflows.engine.history import ENTRY_OVERHEAD_BYTES, FLAG_RECEIVED_MESSAGE, HistoryEntry
from rayraft.workflows.engine.watched_task import WatchedTask

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution


class _Delivery(NamedTuple):
    """A message that an asyncio task has received."""

    task: WatchedTask
    message: object
    branch: Branch
    position: tuple[int, int]  # that of the branch at the time

    @property
    def is_unseen(self) -> bool:
        """Whether the task has only returned the message, and the workflow has never checked that task."""
        return self.branch.position == self.position and self.task.has_unseen_result(self.message)


class Inbox:
    """Moves messages from the run's mailbox into its history, and hands them to receivers in order.

    1. The history stores messages under increasing numbers, and a receiver's entry only refers to one.
    2. A message is unread unless it is assigned to a receiver that has not been withdrawn.
    3. When the function ends, a message is also unread if it is the result of a task that was never checked.
    """

    def __init__(self, run: RunExecution) -> None:
        self._run = run
        entries = run.history.entries
        self.messages = {key: entry.data for key, entry in entries.items() if key.startswith(MAIL)}
        self._next_message_number = max(map(_message_number, self.messages), default=-1) + 1
        self._message_by_receiver = {
            key: entry.data.decode() for key, entry in entries.items() if entry.flags & FLAG_RECEIVED_MESSAGE
        }
        self._receiver_counts = Counter(self._message_by_receiver.values())
        self._unread = [_message_number(key) for key in self.messages if not self._receiver_counts[key]]
        self._cancelled_receivers: set[str] = set()
        self._deliveries: dict[str, _Delivery] = {}  # by receiver
        self._lock, self._receive_lock = new_lock(), asyncio.Lock()

    async def receive(self, receiver: HistoryEntry, until: float | None) -> bool:
        """Record the next message for a receiver. Return False if none arrives by the wall-clock time ``until``."""
        if not await self._acquire_receive_lock(until):
            return False
        host = self._run.backend
        try:
            while not self._assign_message(receiver):
                limit = None if until is None else host.seconds_to_wait(until)
                if not await wait_async(self._fetch(limit)) and until is not None and host.now() >= until:
                    return False
            return True
        finally:
            self._receive_lock.release()

    async def _acquire_receive_lock(self, until: float | None) -> bool:
        if until is None or not self._receive_lock.locked():
            return await self._receive_lock.acquire()
        while left := self._run.backend.seconds_to_wait(until):
            with suppress(TimeoutError):
                return await asyncio.wait_for(self._receive_lock.acquire(), left)
        return False

    def _assign_message(self, receiver: HistoryEntry) -> bool:
        with self._lock:
            if receiver.key in self._cancelled_receivers:
                return True
            if not self._unread:
                return False
            self._unread.remove(number := min(self._unread))
            key = self._message_by_receiver[receiver.key] = f"{MAIL}{number}"
            self._receiver_counts[key] += 1
        self._run.recorder.record_in_background(receiver._replace(data=key.encode(), flags=FLAG_RECEIVED_MESSAGE))
        return True

    def _fetch(self, limit: float | None) -> WaitGenerator[bool]:
        """Move the next message into the history. Requesting the same number twice is harmless."""
        run, key = self._run, f"{MAIL}{self._next_message_number}"
        args = run.ticket, key, "message", b""
        while True:
            if run.is_over:
                raise run.stop_execution()
            with suppress(LockLost, CommandTimeout):  # the response was missed
                response = yield from request(run.coordinator, "read_in_run", RUNS, limit, *args, is_final=True)
                break
            limit = 0.0
        if response is False:
            run.lose()
        elif response is not None:
            with run.history.lock:
                run.history.size += len(response[0]) + ENTRY_OVERHEAD_BYTES
            with self._lock:
                self.messages[key], self._next_message_number = response[0], self._next_message_number + 1
                self._unread.append(_message_number(key))
        return bool(response)

    def withdraw(self, receiver: str) -> None:
        """Withdraw a cancelled receiver, so that the next receiver gets its message."""
        with self._lock:
            self._cancelled_receivers.add(receiver)
            if (key := self._message_by_receiver.pop(receiver, None)) is not None:
                self._receiver_counts[key] -= 1
                if not self._receiver_counts[key]:
                    self._unread.append(_message_number(key))

    def note_delivery(self, receiver: HistorySlot, message: object) -> None:
        task = asyncio.current_task() if asyncio._get_running_loop() is not None else None
        if isinstance(task, WatchedTask) and message is not None:  # a task that has used a message also returns None
            branch = self._run.branches.find(receiver.branch) or receiver.branch  # its creator may have made the call
            self._deliveries[receiver.key] = _Delivery(task, message, branch, branch.position)

    def _withdraw_unseen(self) -> None:
        """Withdraw the receivers whose messages the function has not seen. Call this only once it has ended."""
        while self._deliveries:
            receiver, delivery = self._deliveries.popitem()
            if delivery.is_unseen:
                self.withdraw(receiver)

    @property
    def holds_unread(self) -> bool:
        return bool(self._unread)

    @property
    def unread_keys(self) -> list[str]:
        """The messages that the function has left unread when it ended."""
        self._withdraw_unseen()
        return [f"{MAIL}{number}" for number in self._unread]

    def has_unread(self) -> WaitGenerator[bool]:
        """Return whether a message is unread, including one that was fetched for a cancelled `receive` call."""
        return self.holds_unread or (yield from self._fetch(0.0))

    @property
    def read_message_keys(self) -> list[str]:
        """The messages that the function had read when it ended."""
        self._withdraw_unseen()
        return [key for key, holders in self._receiver_counts.items() if holders]

    def check_invariants(self) -> None:
        assert all(_message_number(key) < self._next_message_number for key in self.messages), "1: numbers grow"
        assert {f"{MAIL}{number}" for number in self._unread} == self.messages.keys() - {
            *self._message_by_receiver.values()
        }, "2: unread"


def _message_number(key: str) -> int:
    return int(key.removeprefix(MAIL))
