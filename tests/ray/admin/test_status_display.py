"""``cluster.status()`` is a dict that is shown as a table."""

import html
import pickle
from typing import Any

import pytest

from rayraft.ray.admin.status_display import StatusDict

TEXT = "<script>[/red] :smile: &"
REPORTS = {1: RuntimeError(f"{TEXT}\x1b[2J"), 2: TimeoutError("no reply")}


@pytest.mark.parametrize(("reports", "header"), [(REPORTS, "role"), ({0: REPORTS, 1: REPORTS}, "nodes up")])
def test_status_is_shown_as_a_table_with_escaped_text(reports: Any, header: str) -> None:
    status = StatusDict(reports, "[b]<kv>")
    assert status == reports
    for part in (header, "[b]<kv>", f"node 1: {TEXT}"):
        assert part in repr(status)
        assert html.escape(part) in status._repr_html_()
    assert "\x1b" not in repr(status)
    assert status._repr_html_().count("<tr>") == 3


def test_status_is_pickled_as_plain_dicts() -> None:
    assert b"rayraft" not in pickle.dumps(StatusDict({0: REPORTS}, "kv"))
