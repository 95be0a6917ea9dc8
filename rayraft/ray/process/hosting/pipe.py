"""Bidirectional RPC over a pipe between two local processes."""

import contextlib
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any

import cloudpickle

from rayraft.errors import RayraftError
from rayraft.machine.pickling.by_value import dumps_without_source

HandlerLookup = Callable[[str], tuple[Executor | None, Callable[..., Any]]]
_NO_REPLY_CALL_ID = -1


class PipeClosed(RayraftError):
    """The process at the other end has exited. The outcome of the call is unknown."""


class PipeEnd:
    """One end of a pipe.

    1. Every call completes exactly once, with `PipeClosed` if the other process exits first.
    2. The thread in `run` blocks only on calls for which ``serve`` returns no executor.
    3. Sending never blocks, so a hung process cannot stall the other one.
    """

    def __init__(self, pipe: Connection, serve: HandlerLookup) -> None:
        """``serve`` maps the name of an incoming call to an executor and a function.

        If the function returns a `Future`, the reply is sent when the future completes.
        """
        self._pipe = pipe
        self._find_handler = serve
        self._call_ids = itertools.count()
        self._pending: dict[int, Future[Any]] = {}
        self._closed = False
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()  # None closes the pipe
        threading.Thread(target=self._write, name="rayraft-pipe", daemon=True).start()

    def call(self, method: str, *arguments: Any) -> Future[Any]:
        done: Future[Any] = Future()
        number = next(self._call_ids)
        self._pending[number] = done
        self._send((number, method, arguments))
        if self._closed:
            self._fail_all()
        return done

    def notify(self, method: str, *arguments: Any) -> None:
        """Send a call that gets no reply."""
        self._send((_NO_REPLY_CALL_ID, method, arguments))

    def run(self) -> None:
        """Dispatch incoming calls and replies until the other process exits."""
        with contextlib.suppress(EOFError, OSError):
            while True:
                number, method, content = cloudpickle.loads(self._pipe.recv_bytes())
                if method is None:
                    self._on_reply(number, *content)
                else:
                    threads, function = self._find_handler(method)
                    if threads is None:
                        self._run_and_reply(number, function, content)
                    else:
                        threads.submit(self._run_and_reply, number, function, content)
        self._closed = True
        self._fail_all()

    def close(self) -> None:
        self._outbox.put(None)

    def _on_reply(self, number: int, result: Any, error: BaseException | None) -> None:
        done = self._pending.pop(number)
        if error is None:
            done.set_result(result)
        else:
            done.set_exception(error)

    def _run_and_reply(self, number: int, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        answer: tuple[Any, Exception | None]
        try:
            answer = function(*arguments), None
        except Exception as error:
            answer = None, error
        if number == _NO_REPLY_CALL_ID:
            return
        if isinstance(answer[0], Future):
            answer[0].add_done_callback(partial(self._reply_from_future, number))
            return
        try:
            self._send((number, None, answer))
        except Exception as error:  # the reply cannot be pickled
            self._send((number, None, (None, RayraftError(f"{answer[1] or answer[0]!r} ({error})"))))

    def _reply_from_future(self, number: int, done: Future[Any]) -> None:
        self._run_and_reply(number, done.result, ())

    def _send(self, message: Any) -> None:
        if not self._closed:
            self._outbox.put(dumps_without_source(message))

    def _write(self) -> None:
        while (data := self._outbox.get()) is not None:
            with contextlib.suppress(OSError):  # `run` detects the closed pipe
                self._pipe.send_bytes(data)
        self._pipe.close()

    def _fail_all(self) -> None:
        while self._pending:
            with contextlib.suppress(KeyError):  # another thread is also failing the calls
                _, done = self._pending.popitem()
                done.set_exception(PipeClosed("the node's process has exited and is being restarted"))
