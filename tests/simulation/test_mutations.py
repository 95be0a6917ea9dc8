"""Every bug of the museum is caught: a check that has never failed proves nothing.

The quick tests plant each bug and run only the seed that found it, as `tests/museum.md` records. The whole hunt is
slow.
"""

from __future__ import annotations

import pytest

from rayraft.lab.simulation import simulate
from tests.simulation.museum import LIMIT, Catch, hunt_all, limit_of, listed_with_story, page, recorded, spaced
from tests.simulation.mutations import MUTATIONS
from tests.simulation.stories import STORIES, TOLD
from tests.simulation.support import first_failure

AGAIN = 60  # seeds to try if the recorded one does not find the bug any more
CAUGHT = (AssertionError, LookupError, pytest.fail.Exception)


@pytest.mark.long
@pytest.mark.parametrize("bug", [bug for bug in recorded() if bug not in STORIES])
def test_a_planted_bug_is_caught_by_the_recorded_seed(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A change of the code can change the run of a seed. So the first few seeds are tried, too, before this fails."""
    seed = (recorded()[bug].seeds or 1) - 1
    MUTATIONS[bug](monkeypatch)
    error = first_failure(simulate, (seed, *range(AGAIN))).violation.__cause__
    assert not isinstance(error, AttributeError | NameError | TypeError), "the patch does not fit the code any more"


@pytest.mark.parametrize("bug", [*STORIES, *TOLD])
def test_a_planted_bug_is_caught_by_its_named_test(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    story = (STORIES | TOLD)[bug]
    story()
    MUTATIONS[bug](monkeypatch)
    with pytest.raises(CAUGHT):
        story()


def test_the_page_lists_every_bug_with_what_catches_it() -> None:
    """The page names a number of seeds or a test for each bug, so none is planted that nothing is known to catch."""
    assert set(recorded()) | set(listed_with_story()) == set(MUTATIONS)
    assert set(listed_with_story()) == set(STORIES)
    assert len(recorded()) >= 60


def test_the_page_names_the_bugs_that_nothing_catches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a bug is named, and not counted as caught."""
    some = list(MUTATIONS)[:3]
    catches = [Catch(some[0], 7, "commit rule"), Catch(some[1]), Catch(next(iter(STORIES)))]
    text = page(catches)
    assert f"nothing catches {spaced(some[1])}." in text
    assert "Random runs find 1," in text
    assert [catch.caught for catch in catches] == [True, False, True]
    assert "every bug is caught" in page(catches[::2])


@pytest.fixture(scope="module")
def catches() -> dict[str, Catch]:
    found = {catch.bug: catch for catch in hunt_all()}
    print("\n" + page(list(found.values())))
    return found


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("bug", list(MUTATIONS))
def test_a_planted_bug_is_caught(bug: str, catches: dict[str, Catch]) -> None:
    """The simulator finds it, or a named test catches it (see above)."""
    assert catches[bug].caught, f"{limit_of(bug)} seeds did not find it: {MUTATIONS[bug].__doc__}"


def test_a_failure_tells_its_story(monkeypatch: pytest.MonkeyPatch) -> None:
    """It tells the seed, the invariant, the step that broke it, and what was done to the group."""
    MUTATIONS["answer_before_the_sync"](monkeypatch)
    failure = first_failure(simulate, range(LIMIT))
    text = str(failure)
    assert f"seed {failure.seed}" in text
    assert failure.violation.name == "durable before ack"
    assert f"event {failure.violation.event_count}" in text
    assert "starts" in text
