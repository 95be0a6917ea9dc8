"""The examples of the pages under docs/ run, and print what is shown."""

import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import rayraft
from rayraft.testing import Sandbox
from tests.docs.pages import PAGES, ROOT, Block, blocks, commands, page_id
from tests.docs.session import NOT_HERE, matches, on_one_node, program, run

EXAMPLES = {page_id(page): page for page in PAGES if program(page).split("\n", 1)[1].strip()}
TESTED_ELSEWHERE = {
    "README",  # tests/test_package.py
    "contributing/adding-a-benchmark",  # tests/bench/test_json_keys.py
    "contributing/testing",  # tests/lab/history/test_jepsen.py
    *("getting-started/benchmarks", "getting-started/clients", "getting-started/scaling"),  # each has a file here
    *("operations/deploy", "operations/platforms", "operations/gateway"),  # test_deploy.py and tests/gateway/
}
WITHOUT_RAY = {"guides/classes", "guides/testing", "guides/waiting", "operations/monitoring"}
# These pages start many processes, or need three nodes. Their examples are only compiled.
EXPENSIVE = {"operations/backups", "operations/failures", "operations/members"}

# Every example on these pages must run. One that only illustrates goes in a `text` block.
TUTORIALS = [page for page in PAGES if page_id(page).startswith(("getting-started/", "guides/"))]
# These commands install packages and manage the reader's machines. The tests' own environment and Ray replace them.
SETUP = ("pip install", "ray get-auth-token", "ray stop", "ssh")
# The files and commands that `program` leaves out, by their first words, and the test file that runs them instead.
RUN_BY = {
    ("clients", "web.py"): "tests/ray/test_applications.py",
    ("clients", "serving.py"): "tests/ray/test_applications.py",
    ("clients", "serve run"): "tests/ray/test_applications.py",
    ("benchmarks", "rayraft bench"): "tests/docs/test_benchmarks.py",
    ("clients", "rayraft gateway"): "tests/docs/test_clients.py",
    ("clients", "laptop.py"): "tests/docs/test_clients.py",
    ("clients", "admin.py"): "tests/docs/test_clients.py",
    ("scaling", "ray start --address"): "tests/docs/test_scaling.py",
}


@pytest.mark.usefixtures("no_groups")
@pytest.mark.parametrize("page", sorted(EXAMPLES.keys() - TESTED_ELSEWHERE - WITHOUT_RAY - EXPENSIVE))
def test_examples_on_each_docs_page_run_and_print_the_documented_output(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lists_three_nodes = page == "getting-started/quickstart"
    edit: Callable[[str], str] = str if lists_three_nodes else on_one_node
    run(tmp_path / "page.py", program(EXAMPLES[page], edit), monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("page", sorted(WITHOUT_RAY))
def test_examples_that_need_no_ray_print_the_documented_output(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Sandbox() as sandbox:
        monkeypatch.setattr(rayraft, "start", sandbox.start)
        monkeypatch.setattr(rayraft, "connect", sandbox.connect)
        run(tmp_path / "page.py", program(EXAMPLES[page]), monkeypatch)


@pytest.mark.parametrize("page", TUTORIALS, ids=page_id)
def test_every_example_of_a_tutorial_is_run(page: Path) -> None:
    assert page_id(page) not in EXPENSIVE
    others = {start: test for (stem, start), test in RUN_BY.items() if stem == page.stem}
    left = [*left_out(page)]
    assert not [each for each in left if not each.startswith((*SETUP, *others))], "run these, or use a `text` block"
    for start, test in others.items():
        assert any(each.startswith(start) for each in left), f"remove {start!r} from RUN_BY"
        assert page.name in (ROOT / test).read_text()


def left_out(page: Path) -> Iterator[str]:
    """Yield the commands that `program` skips, and the Python files that it saves but nothing imports or runs."""
    found = [*blocks(page)]
    for position, block in enumerate(found):
        if block.language == "console":
            yield from (command.text for command in commands(block) if command.text.startswith(NOT_HERE))
        elif block.language == "python" and block.title and not is_used(block.title, found[position + 1 :]):
            yield block.title


def is_used(file: str, later: list[Block]) -> bool:
    """Return whether a later block imports or runs a file, before another one replaces it."""
    module = file.removesuffix(".py")
    argument = "pytest" if file == "conftest.py" else file
    for block in later:
        if block.title == file:
            return False
        if block.language == "python" and re.search(rf"^(from|import) {module}\b", block.text, re.MULTILINE):
            return True
        if block.language == "console" and any(argument in command.text for command in commands(block)):
            return True
        if block.language == "console" and re.search(rf"rayraft upgrade \S+ {module}:", block.text):
            return True
    return False


def test_unused_file_and_skipped_command_are_detected(tmp_path: Path) -> None:
    file = '```python title="a.py"\nprint(1)\n```\n'
    (page := tmp_path / "page.md").write_text(file + file + "```console\n$ python a.py\n$ rayraft demo\n```\n")
    assert [*left_out(page)] == ["a.py", "rayraft demo"]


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
        ("```python\nprint(10)  # 1\n```", "shows '1', and this prints '10'"),
        ("```python\nif False:\n    print(1)  # 1\n```", "never ran"),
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
