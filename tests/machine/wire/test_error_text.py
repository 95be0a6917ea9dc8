"""An exception keeps its type name and text when the caller cannot unpickle it."""

import pickle
import sys
from typing import Any

import pytest

import rayraft
from rayraft.machine.calls import Raised, decode_results, encode_results, format_summary, unwrap_result


class Overdrawn(Exception):
    pass


class Declined(Exception):
    def __str__(self) -> str:
        self.args[0].append("changed")
        return f"{self.args[0][0]} short"


class Incompatible(Exception):
    def __init__(self, first: int, second: int) -> None: ...


@pytest.mark.parametrize("local", [None, Incompatible])
@pytest.mark.parametrize("error", [Overdrawn("5 short"), Declined([5])], ids=["plain", "own text"])
def test_name_and_text_survive_a_missing_or_incompatible_class(
    error: Exception, local: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, raised = type(error).__name__, Raised.of(error)
    stored = encode_results([raised])
    raised.where = "  File" + format_summary(error, raised)
    assert encode_results([raised]) == encode_results([Raised.of(error)]) == stored
    monkeypatch.delattr(sys.modules[__name__], name)
    if local is not None:
        monkeypatch.setattr(sys.modules[__name__], name, local, raising=False)
    with pytest.raises(rayraft.CommandFailed, match=f"^{name}: 5 short") as caught:
        unwrap_result(raised)
    assert isinstance(caught.value.__cause__, rayraft.Unreadable)
    for copy in caught.value, pickle.loads(pickle.dumps(caught.value)):  # Ray pickles the error of a task
        assert isinstance(copy, rayraft.CommandFailed)
        assert isinstance(copy, rayraft.Unreadable)  # what programs for 1.0.0 catch
    with pytest.raises(rayraft.CommandFailed, match=f"^{name}: .?5"):  # as from a session or an older node
        unwrap_result(decode_results(stored)[0])
