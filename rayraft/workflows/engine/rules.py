"""The differences between versions of the workflow engine that a replay must preserve."""

from typing import Final

from rayraft.machine.coordination.runs import RECORDED_CALLS

# The generations before `RECORDED_CALLS`. The flags of a history's entries tell them apart.
ORIGINAL, OWNED_CHILDREN = 0, 1


class HistoryRules:
    """The rules that a history began with. It keeps them until its run ends or continues as new."""

    def __init__(self, generation: int, *, is_strict: bool) -> None:
        self.generation: Final = generation

        self.hashes_child_arguments: Final = generation >= OWNED_CHILDREN
        self.shares_child_waits: Final = generation >= OWNED_CHILDREN  # otherwise each wait claims an entry
        self.marks_waits: Final = generation >= OWNED_CHILDREN
        self.marks_dropped_steps: Final = generation >= OWNED_CHILDREN
        self.propagates_cancellation: Final = generation >= OWNED_CHILDREN  # through steps and tasks
        self.limits_size: Final = generation >= OWNED_CHILDREN

        self.records_calls: Final = generation >= RECORDED_CALLS  # to handles and primitives
        self.durable_backoff: Final = generation >= RECORDED_CALLS
        self.suspends_asyncio_sleep: Final = generation >= RECORDED_CALLS
        self.records_expired_scopes: Final = generation >= RECORDED_CALLS  # of anyio

        self.is_strict: Final = is_strict and self.records_calls  # see `FLAG_STRICT`
        self.checks_commands: Final = self.is_strict  # a command with other arguments stops the replay
        self.batches_raise: Final = self.is_strict  # the first error, at the end of the block
        self.adopts_threads: Final = self.is_strict  # see `rayraft.workflows.engine.threads`
        self.sends_at_once: Final = self.is_strict  # see `rayraft.workflows.engine.remote_calls`
        self.raises_failed_parts: Final = self.is_strict  # a loop over a `Progress` raises PartsFailed
        self.refuses_administration: Final = self.is_strict  # see `not_in_workflows`
