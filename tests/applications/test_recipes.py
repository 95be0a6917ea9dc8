"""Recipes from the standard library's manual give a plain instance's answers through a leader change and a restart."""

import contextvars
import inspect
import itertools
import runpy
from collections.abc import Callable
from typing import Any

import pytest

import rayraft
from tests.applications import recipes
from tests.support import HANG_TIMEOUT

pytestmark = [pytest.mark.cluster, pytest.mark.release]

TURNS_PER_EVENT = 3
METHODS = [name for name, _ in inspect.getmembers(recipes.Cookbook, inspect.isfunction) if not name.startswith("_")]


def test_recipes_answer_as_a_plain_instance(start_group: Callable[..., Any], subtests: pytest.Subtests) -> None:
    # The plain instance changes only its own copy of the module, and its own context variables and decimal context.
    plain = runpy.run_path(recipes.__file__)["Cookbook"]()
    context = contextvars.Context()
    turns = itertools.count()

    def compare(event: str, handle: rayraft.Handle) -> None:
        for turn, method in itertools.product(itertools.islice(turns, TURNS_PER_EVENT), METHODS):
            expected = context.run(getattr(plain, method), turn)
            with subtests.test(f"{method}({turn}) after the {event}"):
                assert getattr(handle, method)(turn) == expected
        assert len(handle.cluster.wait_until_equal(HANG_TIMEOUT)) == 3
        for report in handle.cluster.status(HANG_TIMEOUT).values():
            assert report.replica.divergence is None  # a repair would hide a wrong replica

    handle = start_group(recipes.Cookbook, "recipes", nodes=3)
    compare("start", handle)

    leader = handle.cluster.leader(HANG_TIMEOUT)
    handle.cluster.transfer_leadership(leader % 3 + 1, timeout=HANG_TIMEOUT)
    compare("leader change", handle)

    assert handle.cluster.shutdown(HANG_TIMEOUT)  # it has saved a snapshot, so no replay recomputes what that lacks
    compare("restart", start_group(recipes.Cookbook, "recipes", nodes=3))


def test_finalizer_is_refused_at_once(start_group: Callable[..., Any]) -> None:
    handle = start_group(recipes.Finalizer, "finalizer", nodes=1)
    with pytest.raises(rayraft.BadCall, match=r"weakref\.finalize.*Use weakref\.ref\(obj, callback\)"):
        handle.reopen(0)
