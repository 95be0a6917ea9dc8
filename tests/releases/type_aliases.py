"""Store the pickle of a script's recursive ``type`` alias: ``python -m tests.releases.type_aliases COMMIT``."""

import sys
from pathlib import Path
from typing import Any

from rayraft.machine.pickling.by_value import dumps_without_source

FILE = "type-alias.pickle"

if __name__ == "__main__":
    script: dict[str, Any] = {"__name__": "__main__"}
    exec("type Tree[T] = T | list[Tree[T]]", script)
    folder = Path(__file__).with_name(sys.argv[1])
    folder.mkdir(exist_ok=True)
    (folder / FILE).write_bytes(dumps_without_source(script["Tree"]))
