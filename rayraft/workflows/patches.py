"""`rayraft.patched`: changes a workflow's code under runs that have already begun."""

from rayraft.errors import BadCall
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.execution import RunExecution
from rayraft.workflows.engine.history import PATCH_PREFIX, HistoryEntry
from rayraft.workflows.engine.runtime import workflow_runtime


def patched(name: str) -> bool:
    """Return whether this run takes the new code of the change called ``name``.

    ```python
    if rayraft.patched("check-fraud"):
        check_fraud(order)
    charge(order)
    ```

    The answer is False if the run passed this point before the call was added, and True otherwise. It is recorded, and
    stays the same for this name until the run ends or calls `continue_as_new`. Once no run needs the old code, remove
    it together with the call. Outside a run, the answer is True.
    """
    if not isinstance(name, str) or not name:
        raise BadCall(f"rayraft.patched() takes the name of a change as a non-empty string, not {name!r}")
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if not isinstance(scope, Branch):
        if workflow_runtime.runs if scope is None else scope.run:
            raise BadCall(
                "rayraft.patched() must be called in the function of a rayraft.Flow, not in a step or in a thread "
                "without the run's context. Call it there, and pass the answer as an argument"
            )
        return True
    run, key = scope.run, PATCH_PREFIX + name
    run.raise_if_stopped()
    with run.history.lock:
        if key in run.history.entries:
            return bool(run.history.entries[key].data)
        is_first = key not in run.history.patch_answers
        is_patched = run.history.patch_answers.setdefault(key, not _may_have_passed(run))
    marker = HistoryEntry(key, f"patched({name!r})", data=b"1" if is_patched else b"")

    def record_later() -> None:
        if run.stop_exception is None:
            run.recorder.record_in_background(marker)

    if is_first and run.gate.unreplayed:
        # Any new entry would discard the old code, which the run needs if the rest of the replay does not match.
        run.gate.call_when_admitted("", record_later)
    elif is_first:
        run.recorder.record(marker)
    elif is_patched:  # another thread is recording it
        run.wait(scope, lambda: key in run.history.entries)
    return is_patched


def _may_have_passed(run: RunExecution) -> bool:
    """Return whether an earlier execution may have gone beyond the point that this one has reached."""
    history = run.history
    # A history with legacy rules does not show a pending wait, so only a new entry proves that the run has moved on.
    return bool(history.unreplayed_keys) or (
        not history.rules.marks_waits and history.last_seq == history.last_loaded_seq > 0
    )
