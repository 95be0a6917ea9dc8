"""rayraft without the calls that only Linux has. `site/sitecustomize.py` removes them."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import ray

from tests.macos.site.sitecustomize import LINUX_ONLY
from tests.macos.support import ROOT, without_linux

UNIT_TESTS = (
    "tests/links/test_hub.py",
    "tests/links/test_link.py",
    "tests/replica/memory/test_forked.py",
    "tests/replica/queries/test_query_runner.py",
    "tests/storage/snapshot/test_file_store.py",
    "tests/storage/test_backup.py",
    "tests/client/process/test_identity.py",
)
IMPORT_ALL = """
import importlib, pkgutil, rayraft
for module in pkgutil.walk_packages(rayraft.__path__, "rayraft."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
from rayraft.lab.environment import describe_environment
assert describe_environment()["cores"]
"""


def python(*arguments: str) -> None:
    done = subprocess.run(
        [sys.executable, *arguments], env=without_linux(), cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    assert done.returncode == 0, done.stdout.decode()


def test_every_file_using_a_linux_only_call_has_a_platform_guard() -> None:
    """This finds the calls on paths that the other tests do not take."""
    call = re.compile("|".join(rf"\b{module.__name__}\.(?:{names})\b" for module, names in LINUX_ONLY.items()))
    unchecked = {}
    for file in (ROOT / "rayraft").rglob("*.py"):
        text = file.read_text()
        for found in call.finditer(text) if "chaos" not in file.parts else ():
            module = found[0].partition(".")[0]
            if not re.search(rf"hasattr\({module}, |sys\.platform|suppress\(.*AttributeError", text):
                unchecked[file.name] = found[0]
    assert not unchecked


@pytest.mark.long
def test_every_module_imports_without_linux_only_calls() -> None:
    python("-c", IMPORT_ALL)


@pytest.mark.long
def test_selected_unit_tests_pass_without_linux_only_calls() -> None:
    selection = "not test_identity.py or another or other_machines"
    python(
        "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not long and not cluster", "-k", selection, *UNIT_TESTS
    )


def test_local_group_works_without_linux_only_calls(start_group: Any, tmp_path: Path) -> None:
    start_group.names += ["kv", "coord"]
    python("-m", "tests.macos.local_group", ray.get_runtime_context().gcs_address, str(tmp_path))
