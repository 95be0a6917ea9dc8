"""What a group's version of `rayraft.Coordinator` supports. A group keeps its version until it is upgraded."""

from __future__ import annotations

from functools import lru_cache
from itertools import accumulate
from operator import and_
from typing import Final, NamedTuple

from rayraft.client.handle import Handle, client_of, group_of
from rayraft.client.other_python import OtherPython
from rayraft.coordination.primitive import unsupported_error

# The method that each feature added.
_MARKER_METHODS: Final = "join_run", "open_pool", "cancel_run", "delete_run", "set_schedule", "run_generation"


class Features(NamedTuple):
    """The workflow features of a coordinator, oldest first. Each one implies those before it."""

    runs: bool
    pools: bool  # a worker pool per runtime environment
    lifecycle: bool  # children, cleanup, timeouts and retention
    ownership: bool  # parents own and await their children; progress reports; code replacement
    schedules: bool  # the coordinator creates the run of each tick
    holdings: bool  # runs record their calls to objects, and hold locks and jobs; payloads are opaque


@lru_cache(maxsize=16)
def _features(commands: frozenset[str], queries: frozenset[str]) -> Features:
    return Features(*accumulate((marker in commands | queries for marker in _MARKER_METHODS), and_))


def features_of(coordinator: Handle) -> Features:
    group = group_of(coordinator)
    return _features(group.commands, group.queries)


def other_python_of(coordinator: Handle) -> OtherPython | None:
    """Return the Python version of the coordinator's cluster, or None if it is the same as this process's."""
    return client_of(coordinator).other_python


def require_lifecycle(coordinator: Handle, what: str) -> None:
    if not features_of(coordinator).lifecycle:
        raise unsupported_error(coordinator, what)
