"""`rayraft.Flows`: all workflow runs of a coordinator."""

from collections.abc import Callable, Iterable, Iterator
from itertools import batched, islice
from typing import Any, Final

from rayraft.client.handle import Handle, other_python_of
from rayraft.client.waiting import wait
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.errors import BadCall
from rayraft.formats.api_names import CURRENT_RUN_STATE_NAMES
from rayraft.machine.coordination.runs import CANCELLED, DONE, FAILED, LEFT, RESTING, RUNS, WAITING, WORKING
from rayraft.machine.coordination.schedules import RUN_PREFIX
from rayraft.machine.paused_runs import describe_pause
from rayraft.util.parameters import Duration, logged_duration
from rayraft.workflows.deletion import finish_deletion
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch, current_run_name
from rayraft.workflows.engine.runtime import backend_for
from rayraft.workflows.flow import Flow
from rayraft.workflows.foreign_jobs import forward_jobs
from rayraft.workflows.paused_runs import resume_paused
from rayraft.workflows.run_upgrade import RunUpgrade

PAGE_SIZE = 1000  # runs per query
FINISHED_STATES: Final = DONE, FAILED, CANCELLED
STATES: Final = WORKING, WAITING, LEFT, RESTING, *FINISHED_STATES
States = str | Iterable[str] | None


class Flows:
    """Lists, counts, resumes, upgrades and deletes the workflow runs of a coordinator.

    ```python
    runs = rayraft.Flows(coord)
    for name, status in runs.list("order/", state="failed"):
        print(name, status["error"])
    runs.set_retention(timedelta(days=30))
    ```
    """

    def __init__(self, coordinator: Handle) -> None:
        """Create the view without contacting ``coordinator``, the handle of a `rayraft.Coordinator`."""
        self._handle = Flow(coordinator, "any")._coordinator

    @property
    def _coordinator(self) -> Handle:
        if isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch):
            raise BadCall("a replay would see different runs than this execution: use rayraft.Flows inside a step")
        return check_coordinator(self._handle)

    def list(
        self, prefix: str = "", *, state: States = None, after: str = "", limit: int | None = None
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the name and `Flow.status` of each matching run, sorted by name. Pagination is automatic.

        Args:
            prefix: Include only runs whose names start with this prefix.
            state: Include only runs in this state, or in one of these states.
            after: Include only names that sort after this one, typically the last name of the previous page.
            limit: The maximum number of runs. Default: no limit.
        """
        if not isinstance(prefix, str) or not isinstance(after, str):
            raise BadCall(f"prefix and after must be strings, not {prefix!r} and {after!r}")
        if limit is not None and (type(limit) is not int or limit < 0):
            raise BadCall(f"limit must be a non-negative integer, or None for all runs, not {limit!r}")
        states, page_size = _check_states(state, STATES), min(PAGE_SIZE, limit or PAGE_SIZE)
        runs = _statuses(self._coordinator, prefix, states, after, page_size)
        return ((name, describe_pause(status)) for name, status in islice(runs, limit))

    def counts(self, prefix: str = "") -> dict[str, int]:
        """Return the number of runs in each state, counting those whose names start with ``prefix``."""
        return dict(self._coordinator.count_runs(prefix))

    def resume(self, prefix: str = "") -> int:
        """Resume the paused runs whose names start with ``prefix``, and their children. Return how many there were.

        A group's copy pauses the unfinished runs and the schedules that it inherits, because resuming them repeats
        whatever the original has done since. The run of a schedule is named ``schedule:NAME``. Runs are also paused
        while their runtime environment is lost, and resuming them moves them to that of this process.
        """
        if not isinstance(prefix, str):
            raise BadCall(f"prefix must be a string, not {prefix!r}")
        group = self._coordinator
        if count := wait(resume_paused(group, prefix, exact=False)):
            backend_for(group).restore_workers(group)
        return count

    def upgrade(self, function: Callable[..., Any], prefix: str = "") -> int:
        """Move the runs of ``function`` that are not done to its current code, and return how many were moved.

        Each run keeps its arguments, including its ``self`` and those of a partial, and its history, state, timers and
        messages. A run that is executing gets the code at its next replay, and a warning names it. Started runs move to
        this process's runtime environment. A run that cannot be moved keeps its code, and a warning gives the reason.

        Args:
            function: The workflow. Its runs are found by its module and name.
            prefix: Move only runs whose names start with this prefix. With a prefix, a function that was defined in a
                script is found by its name alone.
        """
        if function is None or not isinstance(prefix, str):
            raise BadCall(f"upgrade() takes a workflow function and a string prefix, not {function!r} and {prefix!r}")
        Flow(group := self._coordinator, "any", function)
        if (other := other_python_of(group)) is not None:
            raise BadCall(f"upgrade() has to load the bytecode of the runs, but {other}: call it on the cluster")
        runs = self.list(prefix, state=[state for state in STATES if state != DONE])
        return RunUpgrade(group, function, prefix).apply(name for name, _ in runs if not name.startswith(RUN_PREFIX))

    def forget(
        self, prefix: str = "", *, state: States = DONE, older_than: Duration = 0, discard_messages: bool = False
    ) -> int:
        """Delete finished runs, by default those that succeeded, and return how many were deleted.

        Their names can then be reused. A child is kept while its parent may still need it. Each run's messages
        and jobs are given back, as by `Flow.forget`.

        Args:
            prefix: Delete only runs whose names start with this prefix.
            state: ``"done"``, ``"failed"``, ``"cancelled"``, or several of these.
            older_than: Delete only runs that finished at least this many seconds ago.
            discard_messages: Delete the runs' messages too.
        """
        group, age = self._coordinator, logged_duration(0).check("older_than", older_than)
        before, count = backend_for(group).now() - age, 0
        states = _check_states(state, FINISHED_STATES) or FINISHED_STATES
        while True:
            deleted = kept = 0
            for page in batched(self.list(prefix, state=states), PAGE_SIZE, strict=False):
                old = [(name, run) for name, run in page if not age or run["since"] <= before]
                for each in FINISHED_STATES:
                    statuses = {name: run for name, run in old if run["state"] == each and not run["cleaning_up"]}
                    forgotten = self._forget(statuses, each, discard_messages)
                    deleted += forgotten
                    kept += len(statuses) - forgotten
            count += deleted
            may_have_freed_children = deleted and kept and {*states} != {DONE}
            if not may_have_freed_children:
                break
        wait(forward_jobs(group))
        return count

    def _forget(self, statuses: dict[str, dict[str, Any]], state: str, discards_messages: bool) -> int:
        """Delete runs unless their state has changed. Those that may have spilled files or messages go one by one."""
        group, count = self._coordinator, 0
        separate = {
            name: run
            for name, run in statuses.items()
            if run["steps"] or run.get("history_bytes") or run.get("unread_messages")
        }
        for name, status in separate.items():
            history = wait(Flow(group, name)._history())
            if group.forget_runs([name], state, current_run_name(), discards_messages):
                finish_deletion(name, status, history, keeps_messages=not discards_messages)
                count += 1
        if names := [name for name in statuses if name not in separate]:
            count += group.forget_runs(names, state, current_run_name())
        return count

    def set_retention(self, period: Duration | None) -> None:
        """Delete each run automatically ``period`` seconds after it finishes. None, the default, keeps all runs."""
        self._coordinator.retain_runs(
            None if period is None else logged_duration(1).check("the retention period", period)
        )

    def retention(self) -> float | None:
        """Return the retention period in seconds, or None."""
        return (self._coordinator.look(RUNS) or {}).get("retention")


def _statuses(
    group: Handle, prefix: str, states: tuple[str, ...], after: str, page_size: int
) -> Iterator[tuple[str, Any]]:
    while page := group.list_runs(prefix, states, after, page_size):
        yield from page.items()
        if len(page) < page_size:
            return
        after = next(reversed(page))


def _check_states(given: States, allowed: tuple[str, ...]) -> tuple[str, ...]:
    if given is None:
        return ()
    states = tuple(given) if isinstance(given, Iterable) and not isinstance(given, str) else (given,)
    states = tuple(CURRENT_RUN_STATE_NAMES.get(state, state) if isinstance(state, str) else state for state in states)
    if any(state not in allowed for state in states):
        raise BadCall(f"state must be one or more of {', '.join(allowed)}, not {given!r}")
    return states
