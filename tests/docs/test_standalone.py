"""A reader runs each example in a new process, so it cannot use an earlier script's variables or its Ray cluster.

`session.py` runs a whole page in one process on a running Ray, and would notice neither.
"""

import builtins
import re
import symtable
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, blocks, commands, page_id

# Their Python blocks are signatures and excerpts.
MANUAL = [page for page in PAGES if page.name != "api.md" and page.parent != ROOT / "docs/contributing"]
_SET_BY_PYTHON = "__file__", "__conditional_annotations__"
_STARTS_GROUP = re.compile(r"\brayraft\.(start|restore)\(")
_NEEDS_RAY = re.compile(r"rayraft (?!bench|chaos|demo|simulate|recover|backup-info|archive|--)(?!.*--address)")


def scripts(page: Path) -> Iterator[str]:
    """Yield the scripts that a reader saves: each titled block, and the untitled ones between two console blocks."""
    current = ""
    for block in blocks(page):
        if block.language == "python" and block.title:
            yield block.text
        elif block.language == "python":
            current += block.text
        elif block.language == "console":
            yield current
            current = ""
    yield current


def undefined_names(script: str) -> set[str]:
    module = symtable.symtable(script, "example", "exec")
    defined = {each.get_name() for each in module.get_symbols() if each.is_assigned() or each.is_imported()}
    used, scopes = set(), [module]
    for scope in scopes:
        scopes += scope.get_children()
        used |= {each.get_name() for each in scope.get_symbols() if each.is_global() and each.is_referenced()}
    return used - defined - {*vars(builtins), *_SET_BY_PYTHON}


def commands_without_a_cluster(page: Path) -> Iterator[str]:
    """Yield the commands that look for a script's group after the script's own Ray cluster has ended."""
    has_group = False
    for block in blocks(page):
        has_group |= block.language == "python" and bool(_STARTS_GROUP.search(block.text))
        for command in commands(block) if block.language == "console" else ():
            if command.text.startswith(("ray start --head", "ray up", "kubectl", "sbatch")):
                return
            if has_group and _NEEDS_RAY.match(command.text):
                yield command.text


@pytest.mark.parametrize("page", MANUAL, ids=page_id)
def test_examples_need_nothing_from_an_earlier_process(page: Path) -> None:
    assert not [names for script in scripts(page) if (names := undefined_names(script))]
    assert not [*commands_without_a_cluster(page)], "begin the page with `ray start --head`"


def test_page_that_relies_on_an_earlier_process_is_detected(tmp_path: Path) -> None:
    script = "```python\nimport rayraft\nkv = rayraft.start(rayraft.KeyValue)\n```\n"
    rest = "```console\n$ rayraft backup kv file\n```\n```python\ndef read():\n    return kv.get('a')\n```\n"
    (page := tmp_path / "page.md").write_text(script + rest)
    assert [undefined_names(each) for each in scripts(page)] == [set(), {"kv"}]
    assert [*commands_without_a_cluster(page)] == ["rayraft backup kv file"]
    page.write_text("```console\n$ ray start --head\n```\n" + script + rest)
    assert not [*commands_without_a_cluster(page)]
