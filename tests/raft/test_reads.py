"""`ReadRounds`: which reads a confirmed round answers, and at which index."""

from hypothesis import given
from hypothesis import strategies as st

from rayraft.raft.reads import ReadRounds, ReadState


def rounds_with(*tokens: str, max_open: int = 2) -> ReadRounds:
    rounds = ReadRounds(max_open)
    for token in tokens:
        rounds.add(token)
    return rounds


def test_no_confirmation_round_starts_without_pending_reads() -> None:
    rounds = rounds_with()
    assert rounds.begin_round(commit=5) is None
    assert rounds.pending_round_id == 0
    assert rounds.confirm(99) == []


def test_pending_reads_share_one_confirmation_round() -> None:
    rounds = rounds_with("a", "b")
    assert rounds.begin_round(commit=5) == 1
    assert rounds.confirm(1) == [ReadState(5, ["a", "b"])]


def test_read_never_joins_a_confirmation_round_already_in_flight() -> None:
    rounds = rounds_with("early")
    rounds.begin_round(commit=5)
    rounds.add("late")
    assert rounds.confirm(1) == [ReadState(5, ["early"])]
    assert rounds.begin_round(commit=7) == 2
    assert rounds.confirm(2) == [ReadState(7, ["late"])]


def test_confirming_a_heartbeat_round_also_releases_reads_of_earlier_rounds() -> None:
    rounds = rounds_with("a")
    rounds.begin_round(commit=5)
    rounds.add("b")
    rounds.begin_round(commit=6)
    assert rounds.confirm(2) == [ReadState(5, ["a"]), ReadState(6, ["b"])]


def test_response_to_an_older_read_round_does_not_confirm_a_newer_one() -> None:
    rounds = rounds_with("a")
    assert rounds.begin_round(commit=5) == 1
    assert rounds.confirm(0) == []
    assert rounds.pending_round_id == 1


def test_reads_queue_while_the_maximum_number_of_rounds_is_in_flight() -> None:
    rounds = rounds_with("a", max_open=1)
    rounds.begin_round(commit=5)
    rounds.add("b")
    rounds.add("c")
    assert rounds.begin_round(commit=5) is None
    rounds.confirm(1)
    assert rounds.begin_round(commit=6) == 2
    assert rounds.confirm(2) == [ReadState(6, ["b", "c"])]


def test_confirming_a_heartbeat_round_twice_releases_its_reads_only_once() -> None:
    rounds = rounds_with("a")
    rounds.begin_round(commit=5)
    assert rounds.confirm(1)
    assert rounds.confirm(1) == []


def test_dropping_all_pending_reads_returns_both_in_flight_and_queued_reads() -> None:
    rounds = rounds_with("a", max_open=1)
    rounds.begin_round(commit=5)
    rounds.add("b")
    assert rounds.drop_all() == ["a", "b"]
    assert rounds.drop_all() == []
    assert rounds.begin_round(commit=5) is None


@given(st.lists(st.sampled_from(["read", "begin", "confirm", "commit", "drop"]), max_size=60), st.integers(1, 3))
def test_every_read_is_answered_or_dropped_once_and_never_at_a_stale_index(acts: list[str], max_open: int) -> None:
    rounds, commit, began = ReadRounds(max_open), 0, {}
    settled: list[int] = []
    for act in [*acts, "confirm", "drop"]:
        if act == "read":
            began[len(began)] = commit
            rounds.add(len(began) - 1)
        elif act == "begin":
            rounds.begin_round(commit)
        elif act == "commit":
            commit += 1
        elif act == "drop":
            settled += rounds.drop_all()
        else:
            for state in rounds.confirm(rounds.pending_round_id):
                assert all(began[token] <= state.index <= commit for token in state.tokens)
                settled += state.tokens
        rounds.check()
    assert sorted(settled) == list(began)
