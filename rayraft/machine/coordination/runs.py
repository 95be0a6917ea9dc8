"""What a coordinator does for runs of functions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, TypeVar

from rayraft.machine.coordination.flows import Flows
from rayraft.machine.coordination.work import Work
from rayraft.machine.marks import command, query

Answer = TypeVar("Answer")
RUNS: Final = "flow/runs"  # the place of all runs
PAGE: Final = 8 << 20  # bytes of results in one answer


class Runs(Work):
    """Hands out runs, and keeps what their steps have come to. ``clock`` is the time of day of who calls."""

    def _flows(self, clock: float | None = None) -> Flows:
        flows = self._place(RUNS, Flows, Flows)
        if clock is not None:
            flows.set_clock(clock)
        return flows

    def _settled(self, answer: Answer) -> Answer:
        self._settle(RUNS)
        return answer

    @command
    def begin_run(self, run: str, code: bytes, clock: float, delay: float = 0.0) -> bool | None:
        """Have workers that Ray keeps do a run. Return whether there are any; None if it is not known what to do."""
        flows = self._flows(clock)
        known = flows.plan(run, code, True, delay, self)
        return self._settled(bool(flows.workers or flows.taken) if known else None)

    @command
    def join_run(
        self, name: str, ticket: str, run: str, clock: float, code: bytes = b"", works: bool = True, again: bool = False
    ) -> list[Any] | bool | None:
        """Work on a run, or wait for its end. See `Flows.ask`."""
        flows = self._flows(clock)
        self._note(ticket, name)
        if run:
            flows.plan(run, code, False, 0.0, self)
        answer = flows.ask(ticket, run, works, again, self)
        if answer is False:
            self.end(ticket)
        return self._settled(answer)

    @command
    def adopt_run(self, name: str, ticket: str, former: str, clock: float) -> list[Any] | bool:
        """Take over the run of another ticket. Return False if that has none."""
        self._note(ticket, name)
        answer = self._flows(clock).adopt(ticket, former, self)
        if answer is False:
            self.end(ticket)
        return self._settled(answer)

    @command
    def record_step(self, ticket: str, key: str, call: str, mark: bytes, well: bool, data: bytes) -> bool:
        """Note what a step has come to. Return False if the ticket has its run no longer, as below."""
        return self._settled(self._flows().record(ticket, key, call, mark, well, data))

    @command
    def read_in_run(self, name: str, ticket: str, own: str, key: str, call: str, mark: bytes) -> Any:
        """Return the next message in a list, None if the ticket waits for it, or False if ``own`` has no run."""
        self._note(ticket, name)
        message = self._flows().read(ticket, own, key, call, mark)
        if message is not None:
            self.end(ticket)
        return self._settled(message)

    @command
    def note_steps(self, ticket: str, doing: list[str]) -> None:
        """Note which steps take long."""
        flows = self._flows()
        if ticket in flows.taken:
            flows.runs[flows.taken[ticket]].doing = doing
        self._settle(RUNS)

    @command
    def pause_run(self, ticket: str, until: float | None, listens: bool, clock: float) -> bool:
        """Put a run down until a time of day, or until a message comes."""
        return self._settled(self._flows(clock).pause(ticket, until, listens, self))

    @command
    def end_run(
        self, ticket: str, well: bool, data: bytes, error: str = "", again: Sequence[str] = (), always: bool = True
    ) -> bool:
        """Note what a run has come to, and which steps to do again if it is tried again."""
        return self._settled(self._flows().end(ticket, well, data, error, (again, always), self))

    @command
    def send_to_run(self, run: str, message: bytes) -> bool:
        """Return whether somebody will read it: the run is there, and not over."""
        return self._settled(self._flows().send(run, message, self))

    @command
    def forget_run(self, run: str, steps: int | None = None) -> bool:
        """Forget a run, or only its steps after the first ones. Return False if somebody works on it."""
        return self._settled(self._flows().forget(run, steps, self))

    @query
    def runs(self, prefix: str = "", limit: int = 1000, exact: bool = False) -> dict[str, dict[str, Any]]:
        """Return what there is to know of the newest runs whose names begin so, or of the one with this name."""
        flows = self._places.get(RUNS)
        if not isinstance(flows, Flows):
            return {}
        names = (
            {prefix} & flows.runs.keys() if exact else [run for run in flows.runs if run.startswith(prefix)][-limit:]
        )
        return {run: flows.told(run) for run in names}

    @query
    def run(self, name: str, start: int = 0) -> list[Any] | None:
        """Return the function of a run, how it has ended, the last error in words, and how many steps it has done.

        The last item has these steps from ``start`` on, but not too many at once.
        """
        flows = self._places.get(RUNS)
        if not isinstance(flows, Flows) or name not in flows.runs:
            return None
        found, size = flows.runs[name], 0
        steps = [*found.steps.items()][start:]
        for count, (_, step) in enumerate(steps):
            size += len(step[3])
            if size > PAGE:
                steps = steps[: max(1, count)]
                break
        return [found.code, found.outcome, flows.told(name)["error"], len(found.steps), steps]
