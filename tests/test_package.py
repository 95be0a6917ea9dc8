"""The sdist and the wheel build without warnings, and the README's example runs on the installed wheel."""

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

import rayraft
from tests.docs.pages import ROOT, blocks, commands

pytestmark = pytest.mark.cluster


def run(directory: Path, *command: str | Path) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {"RAY_ADDRESS": "local"}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the sdist from a clean copy, and the wheel from the sdist."""
    pytest.importorskip("build.__main__")
    source = tmp_path_factory.mktemp("package") / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*", "*.egg-info", "__pycache__", "build", "dist"))
    output = run(source, sys.executable, "-m", "build")
    assert "deprecat" not in output.lower(), output
    return source / "dist"


def test_distributions_have_the_whole_package_and_no_tests(dist: Path) -> None:
    name = f"rayraft-{rayraft.__version__}"
    package = {str(path.relative_to(dist.parent)) for path in (dist.parent / "rayraft").rglob("*") if path.is_file()}
    with zipfile.ZipFile(dist / f"{name}-py3-none-any.whl") as wheel:
        assert not (package | {f"{name}.dist-info/licenses/LICENSE"}).difference(wheel.namelist())
    with tarfile.open(dist / f"{name}.tar.gz") as sdist:
        assert f"{name}/tests" not in sdist.getnames()


def test_readme_example_runs_on_the_installed_wheel(dist: Path, tmp_path: Path) -> None:
    python = tmp_path / "venv/bin/python"
    run(tmp_path, sys.executable, "-m", "venv", "--without-pip", "venv")
    run(tmp_path, sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", *dist.glob("*.whl"))
    readme = list(blocks(ROOT / "README.md"))
    (example,) = [block for block in readme if block.title]
    (tmp_path / example.title).write_text(example.text)
    first, second = commands(readme[readme.index(example) + 1])
    assert first.output in run(tmp_path, python, example.title)
    assert second.output in run(tmp_path, python, example.title)
