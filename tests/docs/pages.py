"""The README and the pages under docs/, taken apart: code blocks, links, tables."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md"))]
_FENCE = re.compile(r"^(?P<indent> *)```(?P<language>\w*)(?P<rest>.*)$")
_TITLE = re.compile(r'title="([^"]+)"')
_LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")


@dataclass(frozen=True)
class Block:
    """A fenced block; ``line`` is that of its first line of text, counted from 1."""

    language: str
    title: str
    text: str
    line: int


def page_id(page: Path) -> str:
    """Return a name such as ``guides/calls``. Pages in different folders can have the same file name."""
    return page.relative_to(ROOT).with_suffix("").as_posix().removeprefix("docs/")


def blocks(page: Path) -> Iterator[Block]:
    opened: re.Match[str] | None = None
    lines: list[str] = []
    for number, line in enumerate(page.read_text().splitlines(), 1):
        fence = _FENCE.match(line)
        if opened is None and fence is not None:
            opened, lines = fence, []
        elif opened is not None and fence is not None and not fence["language"]:
            title = _TITLE.search(opened["rest"])
            indent = len(opened["indent"])
            text = "".join(line[indent:] + "\n" for line in lines)
            yield Block(opened["language"], title[1] if title else "", text, number - len(lines))
            opened = None
        elif opened is not None:
            lines.append(line)
    assert opened is None, f"{page.name}: a code block has no end"


def prose(page: Path) -> str:
    """The text without its code blocks."""
    return re.sub(r"^ *```.*?^ *```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def links(page: Path) -> list[str]:
    return _LINK.findall(prose(page))


def anchors(page: Path) -> set[str]:
    """Those that headings get, on the site as on GitHub."""
    headings = re.findall(r"^#+ +(.+?) *$", prose(page), flags=re.MULTILINE)
    plain = [re.sub(r"[`*]|\[([^\]]*)\]\([^)]*\)", r"\1", heading) for heading in headings]
    return {re.sub(r" ", "-", re.sub(r"[^\w\- ]", "", heading.lower())) for heading in plain}


@dataclass(frozen=True)
class Command:
    """A command of a console block, with the output that is shown below it."""

    text: str
    output: str
    line: int


def commands(block: Block) -> list[Command]:
    found: list[Command] = []
    for line, text in enumerate(block.text.splitlines(), block.line):
        if text.startswith("$ "):
            found.append(Command(re.sub(r"\s+# .*", "", text[2:]), "", line))
        elif found:
            last = found.pop()
            found.append(Command(last.text, f"{last.output}{text}\n", last.line))
    return found


def rows(page: Path) -> Iterator[list[str]]:
    """The cells of every row of every table."""
    for line in prose(page).splitlines():
        if line.startswith("|") and not line.startswith("| ---"):
            yield [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
