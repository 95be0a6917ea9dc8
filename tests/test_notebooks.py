"""The notebooks are stored with their output, and the client notebook runs from top to bottom."""

import ast
import os
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
NOTEBOOKS = sorted((ROOT / "notebooks").glob("*.ipynb"))


@pytest.mark.long
def test_notebooks_are_stored_with_output_and_without_errors() -> None:
    nbformat = pytest.importorskip("nbformat")
    assert NOTEBOOKS
    for path in NOTEBOOKS:
        notebook = nbformat.read(path, as_version=4)
        nbformat.validate(notebook)
        cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
        for cell in cells:
            compile(cell.source, path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        outputs = [output for cell in cells for output in cell.outputs]
        assert outputs, f"{path.name} is stored without its output"
        assert not [output for output in outputs if output.output_type == "error"]


@pytest.mark.cluster
@pytest.mark.release
def test_client_notebook_runs_from_top_to_bottom(monkeypatch: pytest.MonkeyPatch) -> None:
    nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")
    root = str(ROOT)  # so that the kernel and Ray's workers run this source
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")])))
    notebook = nbformat.read(ROOT / "notebooks/client.ipynb", as_version=4)
    nbclient.NotebookClient(notebook, timeout=600).execute()
    ran = [cell for cell in notebook.cells if cell.cell_type == "code"]
    assert all(cell.execution_count for cell in ran)
    assert any(cell.outputs for cell in ran)
