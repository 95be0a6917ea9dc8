"""Which workflow or step the calling code belongs to."""

from contextvars import ContextVar
from typing import Any

WORKFLOW_SCOPE: ContextVar[Any] = ContextVar("rayraft_scope", default=None)  # see `rayraft.workflows.engine.branch`


def is_in_workflow_function() -> bool:
    """Return False in a step, and outside a run."""
    return hasattr(type(WORKFLOW_SCOPE.get()), "interceptor")
