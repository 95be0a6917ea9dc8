"""Run generated tests so that a failure names its seed."""

from collections.abc import Callable

import hypothesis
from hypothesis.stateful import RuleBasedStateMachine

from tests.stateful import run_machine


def check_each(seeds: range, check: Callable[[int], None]) -> None:
    for seed in seeds:
        try:
            check(seed)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error!r}") from error


def check_model(model: type[RuleBasedStateMachine], seeds: range, *, examples: int, steps: int) -> None:
    """Run ``examples`` examples of the model for each seed."""

    def check(seed: int) -> None:
        seeded = hypothesis.seed(seed)(type(model.__name__, (model,), {}))  # the decorator changes its class
        run_machine(seeded, examples=examples, steps=steps)

    check_each(seeds, check)
