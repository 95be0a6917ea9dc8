"""Print the requirements of the `test` extra, without those that have no build for the next Python."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

PROJECT = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]


def expand(requirements: list[str]) -> Iterator[str]:
    for requirement in requirements:
        if own := re.fullmatch(r"rayraft\[(.*)\]", requirement):
            for extra in own[1].split(","):
                yield from expand(PROJECT["optional-dependencies"][extra])
        elif not re.match(r"(ray|rocksdict)\b", requirement):
            yield requirement


if __name__ == "__main__":
    print(*expand([*PROJECT["dependencies"], "rayraft[test]"]), sep="\n")
