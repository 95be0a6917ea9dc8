"""Every example of the README and of the pages under docs/ runs, and prints what is shown."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.ray.cluster import shut_down
from rayraft.ray.names import list_groups
from tests.docs.pages import PAGES
from tests.docs.session import matches, program, run

PROGRAMS = {page.stem: text for page in PAGES if (text := program(page)).split("\n", 1)[1].strip()}
del PROGRAMS["scaling"]  # needs several machines; see `test_scaling.py`

SHORT = {"calls", "monitoring", "settings"}  # these use the shared Ray cluster, and start few nodes


@pytest.fixture
def no_groups(ray_cluster: None) -> Iterator[None]:
    """Ends the groups that a page has left, when it has failed."""
    before = list_groups()
    yield
    for name in list_groups().keys() - before:
        shut_down(name)


@pytest.mark.cluster
@pytest.mark.usefixtures("no_groups")
@pytest.mark.parametrize(
    "page", [page if page in SHORT else pytest.param(page, marks=pytest.mark.long) for page in PROGRAMS]
)
def test_examples_on_each_docs_page_run_and_print_the_documented_output(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / f"{page}.py"
    script.write_text(PROGRAMS[page])
    run(script, monkeypatch)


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
    script.write_text(program(page))
    with pytest.raises(AssertionError, match=problem):
        run(script, monkeypatch)
