"""The hashes at the end of a script's stored text, and the outlines after a stored result, can still be compared."""

from pathlib import Path

import pytest

from rayraft.machine.calls import Pickled, unwrap_result
from rayraft.machine.code.declarations import declaration_hashes
from rayraft.machine.code.modules import MAIN_MODULE, Source
from rayraft.machine.code.outlines import read_outlines
from tests.releases.script_inputs import RESULT_FILE, SCRIPT, TEXT_FILE, Receipt, text_of

FOLDERS = sorted(path.parent for path in Path(__file__).parent.glob(f"*/{TEXT_FILE}"))
for_each_sample = pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)


def hashes(text: str) -> tuple[str, str]:
    return declaration_hashes(MAIN_MODULE, "Prices", {MAIN_MODULE: Source(text, "prices.py", package=False)})


@for_each_sample
def test_stored_inputs_show_an_edit_of_a_constant_that_is_not_stored(folder: Path) -> None:
    stored = (folder / TEXT_FILE).read_text()
    assert "BASE" not in stored
    assert hashes(stored) == hashes(text_of(SCRIPT))
    assert hashes(stored) != hashes(text_of(SCRIPT.replace("BASE = 4", "BASE = 5")))


@for_each_sample
def test_result_loads_with_its_outlines(folder: Path) -> None:
    data = (folder / RESULT_FILE).read_bytes()
    assert unwrap_result(Pickled(data)) == Receipt(5)
    assert "total" in read_outlines(data)[Receipt.__module__, "Receipt"].initial
