"""Records a workflow's batch of commands as one history entry."""

import weakref
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

from rayraft.client.handle import Handle, group_of, keyed, values_or_exceptions
from rayraft.client.hints import batch_command
from rayraft.client.interception import CallKey, ObjectCall, as_operation, intercepted
from rayraft.client.method_names import get_method, serve_special_methods
from rayraft.client.results import Packet, Reply, Result
from rayraft.client.waiting import wait
from rayraft.machine.api.decorators import is_private
from rayraft.machine.calls import Raised
from rayraft.machine.hashing.content import content_of
from rayraft.workflows.engine.rules import HistoryRules
from rayraft.workflows.values.call_identity import HASH_BYTES, call_hash

# The history has one of these with each command's value or exception, so a replay raises only what the block raised.
RETURNED, FAILED, FAILED_THE_BLOCK = True, False, None


class BatchedResult(Result[Any]):
    """The result of a command in a `RecordedBatch`. It completes when the block exits, in every execution."""

    __slots__ = ()


class RecordedBatch:
    """Takes the place of a `Batch` in a workflow. A replay collects the commands, but does not send them."""

    def __init__(self, handle: Handle, return_exceptions: bool, rules: HistoryRules) -> None:
        self._handle, self._group = handle, group_of(handle)
        self._batch = Handle.batch(handle, return_exceptions=True)
        self._return_exceptions = return_exceptions
        self._rules = rules
        self._sent: list[Result] = []
        self._delivered = Packet(collecting=True)  # completes with the recorded outcomes
        self._hash = blake2b(digest_size=HASH_BYTES)
        self._identity = self._hash.copy()  # covers only the method names, which a replay must repeat
        serve_special_methods(weakref.proxy(self), self._group)

    def __enter__(self) -> RecordedBatch:
        self._batch.__enter__()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._batch._block.is_open = False
        if error is not None or not self._sent:
            return
        name = f"{self._group.name}.batch[{self._identity.hexdigest()}]"
        call = ObjectCall(name, as_operation(lambda _: self._send()), (self._hash.hexdigest(),))
        call = call._replace(target=self._handle, keyed_operation=as_operation(lambda key, _: self._send_keyed(key)))
        self._delivered.collecting = False
        try:
            outcomes = wait(intercepted(call))
        except Exception as failure:
            self._delivered.mark_retrieved()
            self._delivered.fail(failure)
            raise
        self._delivered.complete(Reply(decoded=[value if ok else Raised.of(value) for ok, value in outcomes]))
        if not self._return_exceptions and any(ok is FAILED_THE_BLOCK for ok, _ in outcomes):
            self._delivered.outcomes()  # raises the first exception

    def _send_keyed(self, key: CallKey) -> list[tuple[bool | None, Any]]:
        """Add the key to the encoded commands. It depends on all of them, so it is unknown while they are collected."""
        if keyed(self._handle, key.key) is not self._handle:
            for number, each in enumerate(self._sent):
                packet, plain = each._packet, each._packet.calls[each._position]
                packet.calls[each._position] = wrapped = key.key.in_batch(number).wrap(plain, "batch", (), {})
                packet.size += len(wrapped) - len(plain)
        outcomes = self._send()
        for succeeded, error in outcomes:
            if not succeeded:
                key.halt_if_refused(error)
        return outcomes

    def _send(self) -> list[tuple[bool | None, Any]]:
        self._batch.__exit__(None, None, None)
        failed = FAILED_THE_BLOCK if self._rules.batches_raise and not self._return_exceptions else FAILED
        outcomes: list[tuple[bool | None, Any]] = []
        for each in self._sent:
            try:
                outcomes.append((RETURNED, each.result()))
            except Exception as error:
                outcomes.append((failed, error))
        return outcomes

    def __getattr__(self, name: str) -> Callable[..., Result]:
        if is_private(name):
            raise AttributeError(name)
        return self._method(name)

    def _method(self, name: str) -> Callable[..., Result]:
        collect = get_method(self._batch, name)

        def add(*args: Any, **kwargs: Any) -> Result:
            self._sent.append(sent := collect(*args, **kwargs))
            self._identity.update(f"{name},".encode())
            self._hash.update(call_hash(name, args, kwargs, convert=content_of).hash)
            self._delivered.add(sent._packet.calls[sent._position], 0.0)
            return BatchedResult(self._delivered, len(self) - 1, 0.0)

        return batch_command(add, name)

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def results(self) -> list[Any]:
        if not self._sent:
            return []
        self._delivered.check_sent()
        if self._return_exceptions:
            return values_or_exceptions(Result(self._delivered, position, 0.0) for position in range(len(self)))
        return self._delivered.outcomes()
