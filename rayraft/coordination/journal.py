"""A run in the hands of this process: which steps it has done, and where its function is."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Generator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from reprlib import Repr
from typing import Any, NamedTuple

from rayraft.client.handle import Handle
from rayraft.client.uptime import uptime
from rayraft.client.waiting import Calling, Either, Steps, task_or_thread
from rayraft.coordination.held import NEVER, Holding
from rayraft.coordination.mailbox import Mailbox
from rayraft.coordination.outcomes import files_of, pack_error, unpack
from rayraft.errors import ClientClosed, CommandTimeout, FlowStopped, Overloaded, SessionExpired, Unreadable
from rayraft.machine.coordination.runs import Step
from rayraft.machine.digest import digest_of

_words = Repr()
_words.maxother = _words.maxstring = 40


class Stop(BaseException):
    """Ends a function before its end; no ``except Exception`` of a user stops it. ``then`` is to be done after that."""

    def __init__(self, then: Steps[None] | None) -> None:
        super().__init__()
        self.then = then


class ThisStep(NamedTuple):
    """What a step can know of itself: see `rayraft.this_step`."""

    run: str  # the name of the run; empty outside of one
    call: str  # the step in words
    attempt: int  # above 1 if it may have been begun before
    fence: str  # for ``handle.options(fence=...)``


class Branch:
    """What one thread or one task of asyncio does in a run. It is known by its first step and who has begun it."""

    def __init__(self, run: TakenRun, path: str = "") -> None:
        self.run, self.path, self.owner = run, path, task_or_thread()
        self.count = 0  # of its steps
        self.kids: dict[bytes, int] = {}  # how many branches have begun here with the same step
        self.is_new = False  # whether it has got a result that nobody had before: what it begins now is new


SCOPE: ContextVar[Branch | ThisStep | None] = ContextVar("rayraft_scope", default=None)  # what runs here
# Is called before a run waits in its thread for others: its worker then takes another run, which may be one of these.
FREE_SLOT: ContextVar[Callable[[], None]] = ContextVar("rayraft_free_slot", default=lambda: None)


class Claim(NamedTuple):
    """One call of a step: its key in the run, the call in words, a hash of it, and what it came to if it was done."""

    branch: Branch
    key: str
    call: str
    mark: bytes
    done: Step | None
    begun: int  # how often this may have been, now included: nothing is stored before a step

    def outcome(self) -> Any:
        """Return or raise what the step has come to before."""
        assert self.done is not None
        found = self.unpack(self.done[3])
        if self.done[2]:
            return found
        raise self.branch.run.raised(found, self)

    def unpack(self, data: bytes) -> Any:
        """Return what is stored of the step. Raise `Stop` if that cannot be read here."""
        run = self.branch.run
        try:
            return unpack(data)
        except Unreadable as error:  # no ``except`` of the function may take that for the step's own error
            advice = "Mend that and start the run again, or have the step done again with run.retry()"
            why = f"what {self.call} has come to in the run {run.name!r} cannot be read: {error}. {advice}"
            raise run.stopped(run.halt(why, [self.key])) from error


class TakenRun(Holding):
    """A run that this process works on.

    1. A result is stored before the function sees it.
    2. When the run was lost, each further step raises `Stop`, and steps beside the function are cancelled.
    """

    __slots__ = (
        *("_claimed", "_errors", "_met", "begun", "doing", "done", "fence", "files", "is_kept", "name", "open"),
        *("reported", "stop", "thread", "threads", "unasked"),
    )

    def __init__(self, mailbox: Mailbox, ticket: str, name: str, token: int, begun: int) -> None:
        super().__init__(mailbox, ticket, None, uptime())
        self.name, self.begun = name, begun
        self.fence = f"{self.coordinator.name}/flow/{name}:{token}"
        self.done: dict[str, Step] = {}  # by key, what was done before this process had the run
        self._claimed: dict[str, None] = {}  # the keys of the steps that the function has called, in their order
        self._errors: dict[int, tuple[BaseException, str]] = {}  # of steps, by id, with their keys
        self._met: dict[int, tuple[str, int]] = {}  # where the function got them, and how many steps it had called
        self.open: dict[Future[Any], Callable[[], Any]] = {}  # steps beside the function, and what cancels them
        self.unasked: dict[Any, None] = {}  # each `StepResult` that nobody has waited for
        self.files: list[bytes] = []  # of results
        self.doing: dict[str, tuple[str, float]] = {}  # by key, all that are under way: in words, and since when
        self.reported: list[str] = []  # keys of those that take long, as the group knows them
        self.is_kept = False  # whether a worker that Ray keeps has it, so that nobody waits here
        self.thread = threading.current_thread()  # of the function
        self.threads: set[threading.Thread] = set()  # in which branches have begun
        self.stop: Stop | None = None

    @property
    def coordinator(self) -> Handle:
        return self._mailbox.coordinator

    @property
    def is_lost(self) -> bool:
        """Whether the group has said so. What was done while it was away is not lost."""
        return self.was_lost

    @property
    def sure_until(self) -> float:
        """Until when `lost` need not look by itself."""
        return NEVER

    def lose(self) -> None:
        super().lose()
        self.cancel_open()

    def cancel_open(self) -> None:
        """Cancel the steps beside the function: nobody would keep what they come to."""
        for cancel in [*self.open.values()]:
            cancel()

    def load(self) -> Steps[bytes]:
        """Fetch what was done, and return the function that is kept."""
        while True:
            code, _, _, count, steps = yield from self._call(self.coordinator.run, self.name, len(self.done))
            self.done.update(steps)
            self.files += files_of(step[3] for _, step in steps)
            if len(self.done) >= count:
                return code  # type: ignore[no-any-return]

    # --- to call a step -----------------------------------------------------------------------------------------------

    def claim(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Claim:
        """Give a call of the function its key in the run, and find what it has come to. Raise `Stop`."""
        branch = SCOPE.get()
        assert isinstance(branch, Branch)
        self.check()
        mark = _mark(name, args, kwargs)
        if branch.owner != task_or_thread():
            kid = branch.kids[mark] = branch.kids.get(mark, 0) + 1
            branch = Branch(self, f"{branch.path}/{mark.hex()}.{kid}")
            SCOPE.set(branch)
            self.threads.add(threading.current_thread())
        branch.count += 1
        key = f"{branch.path}:{branch.count}"
        shown = [*map(_words.repr, args), *(f"{each}={_words.repr(value)}" for each, value in kwargs.items())]
        call, done = f"{name}({', '.join(shown)})", self.done.get(key)
        if done is not None and done[1] != mark:
            raise self.stopped(self._misfit([*self.done].index(key) + 1, done[0], call))
        self._claimed[key] = None
        return Claim(branch, key, call, mark, done, 1 if branch.is_new else self.begun)

    @contextmanager
    def under_way(self, claim: Claim) -> Generator[None]:
        """Note that a step is under way while the context is open."""
        self.doing[claim.key] = claim.call, uptime()
        try:
            yield
        finally:
            del self.doing[claim.key]

    def check(self) -> None:
        """Raise `Stop` if the run was lost or cancelled. Wait while somebody else may have it and nobody can say so."""
        while self.stop is None and not self.is_over and self._mailbox.lease.is_over():
            continue  # it has waited
        if self.stop is not None or self.is_over:
            raise self.stopped()

    def stopped(self, then: Steps[None] | None = None) -> Stop:
        """Return what to raise. The first reason counts."""
        self.stop = self.stop or Stop(then)
        return self.stop

    def _misfit(self, number: int, before: str, call: str) -> Steps[None]:
        why = (
            f"step {number} of the run {self.name!r} was {before}, and now its function calls {call} there. Was it "
            "edited, or does it depend on what is no step, as the time? Put the code back, or say how to go on. With "
            f"run = Flow(coordinator, {self.name!r}), run.retry() does this step and all after it again, run.forget() "
            "begins anew, and run.result() ends it with the old code"
        )
        return self.halt(why, [key for key in self.done if key not in self._claimed])

    def halt(self, why: str, again: list[str]) -> Steps[None]:
        """End the run with FlowStopped. The steps ``again`` are done again only if somebody calls `Flow.retry`."""
        error = FlowStopped(why)
        yield from self.send(self.coordinator.end_run, False, pack_error(error), why, again, False)
        raise error

    def _call(self, method: Any, *args: Any) -> Steps[Any]:
        """Make a call that does no harm twice, until it has an answer."""
        while True:
            try:
                return (yield Calling(method, *args))
            except (CommandTimeout, Overloaded, SessionExpired):
                continue
            except ClientClosed as error:
                raise self.stopped(_raising(error)) from error

    def send(self, method: Any, *args: Any) -> Steps[bool]:
        """Send a command about the run. Return whether this process has had it until then."""
        kept: bool = yield from self._call(method, self.ticket, *args)
        if not kept:
            self.lose()
        return kept

    def store(self, claim: Claim, well: bool, data: bytes) -> Steps[None]:
        """Keep what a step has come to, however long that takes. Raise `Stop` if the run was lost."""
        yield from self.send(self.coordinator.record_step, claim.key, claim.call, claim.mark, well, data)
        self.files += files_of([data])
        self.check()

    def rest(self, seconds: float) -> Either:
        """Return some seconds to wait for, unless the run is lost before."""
        return Either(lambda: self.lost.wait(seconds), lambda: asyncio.sleep(seconds))

    def let_go(self) -> None:
        """Note that the group knows that this process has the run no longer."""
        self.ended = True
        self._mailbox.let_go(self.ticket)

    # --- errors -------------------------------------------------------------------------------------------------------

    def raised(self, error: BaseException, claim: Claim) -> BaseException:
        """Note which step has ended with this error, and return it."""
        self._errors.setdefault(id(error), (error, claim.key))
        return error

    @contextmanager
    def noting(self, claim: Claim) -> Generator[None]:
        """Note where the function gets what a step has come to."""
        scope = SCOPE.get()
        try:
            yield
        except Exception as error:
            if isinstance(scope, Branch):
                self._met.setdefault(id(error), (scope.path, len(self._claimed)))
            raise
        finally:
            if isinstance(scope, Branch) and claim.done is None:
                scope.is_new = True

    def to_repeat(self, error: BaseException) -> list[str]:
        """Return the steps to do again when a run is tried again that has ended with ``error``.

        These are the steps that have raised it, what the function did after that, and all other steps that have failed
        unless the function has gone on with their errors.
        """
        causes = [error]
        for each in causes:  # which grows meanwhile
            grouped = getattr(each, "exceptions", ())
            more = [each.__cause__, each.__context__, *(grouped if isinstance(grouped, tuple) else ())]
            causes += [cause for cause in more if isinstance(cause, BaseException) and cause not in causes]
        found: list[str] = []
        claimed = [*self._claimed]
        for number, (raised, key) in sorted(self._errors.items(), key=lambda item: item[1][0] not in causes):
            path, count = self._met.get(number, ("", len(claimed)))
            later = (claimed[at] for at in range(count, len(claimed)) if _is_related(claimed[at], path))
            if raised in causes or not any(later):
                found += [key, *later]
        return found


def _raising(error: BaseException) -> Steps[None]:
    yield from ()
    raise error


def _is_related(key: str, path: str) -> bool:
    """Return whether a step is one of this branch, or of one that has begun it."""
    own = key.rpartition(":")[0]
    return path == own or path.startswith(f"{own}/")


def _mark(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Return a hash of a call, equal for equal calls in every process."""
    try:
        return digest_of((name, args, kwargs))[:8]
    except Exception:
        return digest_of([name, *map(_mark_of_one, (*args, *kwargs.items()))])[:8]


def _mark_of_one(argument: Any) -> bytes:
    try:
        return digest_of(argument)
    except Exception:  # only this process can use it, as a connection
        return b""
