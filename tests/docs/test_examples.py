"""The examples of the pages under docs/ run, and print what is shown."""

from __future__ import annotations

import ast
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, blocks
from tests.docs.session import matches, on_one_node, program, run

EXAMPLES = {page.stem: page for page in PAGES if program(page).split("\n", 1)[1].strip()}
TESTED_ELSEWHERE = {
    "README",  # tests/test_package.py
    *("benchmarks", "clients", "scaling"),  # each has a file here
    *("deploy", "deploy-reference", "gateway"),  # test_deploy.py and tests/gateway/
    "applications",  # tests/ray/test_applications.py
}
WITHOUT_RAY = {"histories", "monitoring", "testing"}
# These pages start many processes, or need three nodes. Their examples are only compiled.
EXPENSIVE = {
    *("archive", "backups", "class-upgrades", "disk", "failures"),
    *("members", "parameter-server", "recipes", "shards"),
}


@pytest.mark.usefixtures("no_groups")
@pytest.mark.parametrize("page", sorted(EXAMPLES.keys() - TESTED_ELSEWHERE - WITHOUT_RAY - EXPENSIVE))
def test_examples_on_each_docs_page_run_and_print_the_documented_output(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    edit: Callable[[str], str] = str if page == "quickstart" else on_one_node  # it lists the directories of three nodes
    run(tmp_path / f"{page}.py", program(EXAMPLES[page], edit), monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("page", sorted(WITHOUT_RAY))
def test_examples_that_need_no_ray_print_the_documented_output(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(tmp_path / f"{page}.py", program(EXAMPLES[page]), monkeypatch)


def test_every_python_example_compiles() -> None:
    """This includes the files that a page only shows."""
    for page in EXAMPLES.values():
        for block in blocks(page):
            if block.language == "python":
                compile("\n" * (block.line - 1) + block.text, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.mark.parametrize(
    ("shown", "output", "numbers", "same"),
    [
        ("3 runs", "hello\n  3   runs so far", True, True),
        ("3 runs", "4 runs", True, False),
        ("3 runs", "4,000 runs", False, True),
        ("took 1.25 s", "took 17 s", False, True),
        ("node 1 ... leader", "node 1 running leader", True, True),
        ("b\na", "a\nb", True, False),  # in another order
        ("a (b)", "a [b]", True, False),
    ],
)
def test_output_matcher_tolerates_whitespace_and_ellipses_but_not_reordering(
    shown: str, output: str, numbers: bool, same: bool
) -> None:
    assert matches(shown, output, numbers=numbers) is same


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("```python\nprint(1 + 1)  # 3\n```", "shows '3', and this prints '2'"),
        ("```console\n$ python -c 'print(7)'\n8\n```", "the page shows for"),
        ("```console\n$ python -c 'exit(3)'\n```", "ended with 3"),
        ("```python title='a.py'\nprint('new')\n```\n```console\n$ python a.py\nold\n```", "the page shows for"),
    ],
)
def test_docs_page_with_wrong_output_or_a_failing_command_fails(
    text: str, problem: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page, script = tmp_path / "page.md", tmp_path / "page.py"
    page.write_text("# A page\n\n" + text.replace("'a.py'", '"a.py"'))
    with pytest.raises(AssertionError, match=problem):
        run(script, program(page), monkeypatch)
