"""Run a hypothesis state machine inside a test, always in the same way, to prove that it finds a planted bug."""

from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test


def run_machine(machine: type[RuleBasedStateMachine], *, examples: int, steps: int) -> None:
    """Run a state machine with up to ``examples`` examples, which should be far more than it needs to find the bug.

    Hypothesis also draws constants from the source, so any edit changes which examples come first. Only a bug that is
    not found uses all of them.
    """
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=examples,
            stateful_step_count=steps,
            deadline=None,
            database=None,
            phases=[Phase.generate],
            derandomize=True,
            print_blob=False,
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
        ),
    )
