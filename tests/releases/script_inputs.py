"""Store the text of a script, and a result with outlines: ``python -m tests.releases.script_inputs COMMIT``."""

import sys
from argparse import Namespace
from pathlib import Path

from rayraft.machine.calls import pickle_result
from rayraft.machine.code.modules import Source
from rayraft.machine.code.script_text import stored_text

TEXT_FILE, RESULT_FILE = "script_inputs.txt", "outlined_result.bin"
SCRIPT = """
import functools

BASE = 4
SIZE = BASE * 2

class Prices:
    @functools.lru_cache(maxsize=SIZE)
    def price(self, name):
        return len(name)
"""


class Receipt(Namespace):
    def __init__(self, total: int) -> None:
        self.total = total


def text_of(script: str) -> str:
    return stored_text({"Prices"}, Source(script, "prices.py", package=False))


if __name__ == "__main__":
    from tests.releases import script_inputs  # so that the class is pickled by name

    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / TEXT_FILE).write_text(text_of(SCRIPT))
    (folder / RESULT_FILE).write_bytes(pickle_result(script_inputs.Receipt(5)).data)
