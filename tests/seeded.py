"""Run a generated check on the range that the `seeds` fixture returns, so that a failure names its seed."""

from collections.abc import Callable, Iterable
from typing import Any

import hypothesis
from hypothesis import HealthCheck, given, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test
from hypothesis.strategies import SearchStrategy

from tests.soak import stop_at_time_limit


def run_each[T](run: Callable[[int], T], seeds: Iterable[int]) -> list[T]:
    results = []
    for seed in seeds:
        stop_at_time_limit()
        try:
            results.append(run(seed))
        except BaseException:
            print(f"seed {seed} fails")  # pytest shows the output of a test that fails
            raise
    return results


def check_examples[T](check: Callable[[T], None], strategy: SearchStrategy[T], seeds: range) -> None:
    """Draw one example per seed. Hypothesis itself takes only the first seed."""
    test = _settings(seeds)(given(strategy)(check))
    run_each(lambda seed: hypothesis.seed(seed)(test)(), seeds[:1])


def check_model(machine: type[RuleBasedStateMachine], seeds: range, *, steps: int) -> None:
    """Run one sequence of up to ``steps`` rules per seed. Hypothesis itself takes only the first seed."""

    def create() -> RuleBasedStateMachine:  # `hypothesis.seed` changes its argument, and other tests share the class
        return machine()

    limits = _settings(seeds, stateful_step_count=steps)
    run_each(lambda seed: run_state_machine_as_test(hypothesis.seed(seed)(create), settings=limits), seeds[:1])


def _settings(seeds: range, **others: Any) -> settings:
    return settings(max_examples=len(seeds), suppress_health_check=[HealthCheck.too_slow], **others)
