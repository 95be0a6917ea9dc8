"""Every promise in docs/contributing/testing.md cites a test, and every cited test exists. None is imported."""

import ast
import re
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, prose, rows

PAGE = ROOT / "docs/contributing/testing.md"
_CITATION = re.compile(r"`(tests/[\w/]+\.py)::(test_\w+)`")
_PROMISE_TABLE = re.compile(r"^\| Promise \|.*\n\| ---.*\n((?:\|.*\n?)+)", re.MULTILINE)


def promise_rows(text: str) -> list[str]:
    return [row for table in _PROMISE_TABLE.findall(text) for row in table.splitlines()]


def defined_functions(path: Path) -> set[str]:
    body = ast.parse(path.read_text()).body if path.is_file() else []
    return {node.name for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


def runs_in_ci(path: Path, name: str) -> bool:
    """Return whether neither the test nor its file has the `release` marker."""
    body = ast.parse(path.read_text()).body
    of_file = [node for node in body if ast.unparse(node).startswith("pytestmark")]
    of_test = [mark for node in body if getattr(node, "name", "") == name for mark in node.decorator_list]
    return not any("mark.release" in ast.unparse(marks) for marks in [*of_file, *of_test])


def broken_citations(text: str) -> list[str]:
    """Return each code span that refers to a test and is malformed or names no existing one."""
    spans = [span for span in re.findall(r"`[^`]+`", text) if "::" in span or span.startswith("`tests/")]
    return [
        span
        for span in spans
        if not (citation := _CITATION.fullmatch(span)) or citation[2] not in defined_functions(ROOT / citation[1])
    ]


def test_every_cited_test_exists() -> None:
    assert not broken_citations(prose(PAGE).split("## What checks each guarantee")[1])


def has_test_in_ci(row: str) -> bool:
    return any(runs_in_ci(ROOT / path, name) for path, name in _CITATION.findall(row))


@pytest.mark.long
def test_every_promise_cites_a_test_that_ci_runs() -> None:
    promises = promise_rows(prose(PAGE))
    assert promises
    assert not [row for row in promises if not has_test_in_ci(row)]


@pytest.mark.parametrize(
    "test",
    [
        "tests/lab/simulation/test_mutations.py::test_simulator_detects_each_planted_bug",
        "tests/slurm/test_jobs.py::test_job_canceled_under_writes_resumes_on_other_hosts",
    ],
)
def test_a_promise_with_only_a_release_test_is_detected(test: str) -> None:
    assert not has_test_in_ci(f"| A promise | `{test}` |")


def test_every_guarantees_table_with_a_test_column_starts_with_a_promise_column() -> None:
    assert all(row[0] == "Promise" for row in rows(PAGE) if "Test" in row)


@pytest.mark.parametrize(
    "span",
    ["`tests/docs/test_guarantees.py::test_missing`", "`tests/missing.py::test_missing`", "`tests/docs/pages.py`"],
)
def test_a_missing_or_malformed_citation_is_detected(span: str) -> None:
    assert broken_citations(f"| A promise | {span} |") == [span]
