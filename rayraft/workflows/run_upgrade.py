"""Moves unfinished runs to the current code of their workflow function."""

import hashlib
import logging
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

from rayraft.client.handle import Handle
from rayraft.client.results import unlogged
from rayraft.errors import BadCall
from rayraft.machine.coordination.pools import CLOSED, SHARED_POOL
from rayraft.machine.coordination.runs import ARGUMENTS, NO_MODULES, WORKING
from rayraft.machine.coordination.workflows import Submission
from rayraft.util.annotations import signature_of
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.runtime import backend_for
from rayraft.workflows.flow import hash_run_arguments
from rayraft.workflows.outcomes import check_size
from rayraft.workflows.values.code import PackedCode, flag_as_archived, is_flagged_as_archived, pack_code
from rayraft.workflows.values.rebinding import CurrentFunction, PassedFunctions, Rebound

log = logging.getLogger("rayraft")
BATCH_SIZE: Final = 32  # runs in flight; the code of each may be as large as a command
ATTEMPTS: Final = 5  # per run, if other programs replace its code at the same time
LISTED_RUNS: Final = 10  # per warning


class _Replacement(NamedTuple):
    name: str
    expected: bytes  # the hash of the stored code
    code: PackedCode
    signature: bytes  # empty if the stored one still applies
    is_started: bool


class RunUpgrade:
    """One call of `rayraft.Flows.upgrade`. Each run is replaced atomically, and only if its code is still as read."""

    def __init__(self, group: Handle, function: Callable[..., Any], prefix: str) -> None:
        self._group, self._function = group, CurrentFunction(function, any_script=bool(prefix))
        self._pools: dict[str, str] = {}  # by the hash of their modules
        self._moved: set[str] = set()
        self._executing: set[str] = set()  # the moved runs whose process may have loaded the old code
        self._skipped: dict[str, list[str]] = defaultdict(list)  # by reason
        self._stale: dict[str, list[str]] = {}  # the functions in each run's arguments that keep their code

    def apply(self, names: Iterator[str]) -> int:
        """Move those of the runs that call the function, warn about any that cannot be moved, and return the count."""
        while batch := [*islice(names, BATCH_SIZE)]:
            for _ in range(ATTEMPTS):
                batch = self._replace([*self._prepare_all(batch)])
            for name in batch:
                self._skipped["another program keeps replacing its code. Try again"].append(name)
        for reason, runs in self._skipped.items():
            log.warning(f"{len(runs)} run(s) were not upgraded to {self._function.name} ({_listed(runs)}): {reason}")
        if runs := [name for name, stale in self._stale.items() if stale and name in self._moved]:
            functions = sorted({each for name in runs for each in self._stale[name]})
            log.warning(
                f"{len(runs)} upgraded run(s) ({_listed(runs)}) keep the old code of {_listed(functions)} in their "
                "arguments. A function is replaced only if it is defined at the top level of an imported module or "
                "class, and was not passed to continue_as_new. Have the workflow refer to it by name instead"
            )
        if runs := sorted(self._executing):
            log.warning(
                f"{len(runs)} upgraded run(s) ({_listed(runs)}) are executing, and may use the old code until their "
                "next replay, even for the retries of a step. To switch now, call terminate() and then retry(), "
                "which repeats the steps in flight"
            )
        return len(self._moved)

    def _prepare_all(self, names: list[str]) -> Iterator[_Replacement]:
        group = self._group
        replies = [(name, unlogged(group.run.remote(name, sys.maxsize))) for name in names]
        found = []
        for name, reply in replies:
            if (stored := reply.result()) is None:
                continue
            code, _, _, entries, _ = stored
            try:
                if (rebound := self._function.rebind(code)) is not None:
                    found.append((name, code, rebound, entries, unlogged(group.runs.remote(name, exact=True))))
            except Exception as error:
                self._skip(name, error)
        for name, code, rebound, entries, statuses in found:
            history = dict((group.run(name, 0) or [()])[-1]) if entries else {}  # its first page
            is_started = statuses.result().get(name, {}).get("kept", False)
            try:
                packed = self._pack(code, rebound, has_history=bool(history))
                continued = HistoryEntry.load(ARGUMENTS, history[ARGUMENTS]) if ARGUMENTS in history else None
                arguments = packed.classes.loads(continued.data) if continued else rebound.call[1:]
                _check_arguments(rebound.call[0], *arguments)
                self._stale[name] = _stored_functions(arguments) if continued else rebound.stale_functions
                signature = hash_run_arguments(rebound.call) if rebound.moved_classes else b""
            except Exception as error:
                self._skip(name, error)
            else:
                yield _Replacement(name, hashlib.sha256(code).digest(), packed, signature, is_started)

    def _pack(self, stored: bytes, rebound: Rebound, *, has_history: bool) -> PackedCode:
        if has_history and rebound.moved_classes:
            raise BadCall(
                f"the class {rebound.moved_classes[0]} has moved, and the history identifies values by the names of "
                "their classes. Let the run finish with its stored code"
            )
        code = pack_code(rebound.call, rebound.classes)
        check_size(self._group, "its new code, including its arguments,", code.data + code.modules.sources)
        return code._replace(data=flag_as_archived(code.data)) if is_flagged_as_archived(stored) else code

    def _skip(self, name: str, error: Exception) -> None:
        problem = f"its stored call cannot be loaded here ({type(error).__name__}: {error})"
        self._skipped[str(error) if isinstance(error, BadCall) else problem].append(name)

    def _replace(self, replacements: list[_Replacement]) -> list[str]:
        """Send the replacements, and return the runs that have changed since they were read."""
        changed, moved = [], []
        for each, reply in [(each, self._send(each)) for each in replacements]:
            response = reply.result()
            if response in (CLOSED, NO_MODULES):
                response = self._resend(each)
            if response is True:
                moved.append((each, unlogged(self._group.runs.remote(each.name, exact=True))))
            else:
                changed.append(each.name)
        for each, statuses in moved:
            status = statuses.result().get(each.name, {})
            self._moved.add(each.name)
            if status.get("state") == WORKING or (status.get("cleaning_up") and status["process"]):
                self._executing.add(each.name)
            if status.get("kept") and not each.is_started:  # it needs a pool
                changed.append(each.name)
        return changed

    def _resend(self, each: _Replacement) -> Any:
        """Send a replacement on its own, so that a batch reopens its pool and uploads its modules only once."""
        sources = b""
        while (response := self._send(each, sources).result()) in (CLOSED, NO_MODULES):
            if response == CLOSED:
                del self._pools[each.code.modules.digest]
            else:
                sources = each.code.modules.sources
        return response

    def _send(self, each: _Replacement, sources: bytes = b"") -> Any:
        group, modules = self._group, each.code.modules.digest
        if each.is_started and modules not in self._pools:
            self._pools[modules] = backend_for(group).ensure_workers(group, modules)
        pool = self._pools[modules] if each.is_started else SHARED_POOL
        submission = [*Submission(each.signature, modules=modules, sources=sources)]
        return unlogged(group.replace_run_code.remote(each.name, each.expected, each.code.data, pool, submission))


def _listed(names: list[str]) -> str:
    return ", ".join(map(repr, names[:LISTED_RUNS])) + (", ..." if len(names) > LISTED_RUNS else "")


def _stored_functions(arguments: Any) -> list[str]:
    """Return the functions whose code is part of the history, which an upgrade does not change."""
    functions = PassedFunctions(arguments)
    return functions.replaced + functions.stale


def _check_arguments(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    try:
        signature_of(function, follow_wrapped=False).bind(*args, **kwargs)
    except TypeError as error:
        raise BadCall(
            f"the function does not accept its arguments ({error}). Keep the old parameters, and give new ones defaults"
        ) from error
