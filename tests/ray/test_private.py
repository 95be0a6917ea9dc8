"""Ray's private API is used in one module, and each use survives its removal."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import rayraft
from rayraft.ray import private

PACKAGE = Path(rayraft.__file__).parent
# Private modules, attributes with an underscore, and the undocumented attributes of Ray's public objects.
PRIVATE_NAME = re.compile(
    r"^ray\.(\w+\.)*_(?!_)|^ray\.(experimental|autoscaler|core|scripts|cloudpickle|util\.client\w*|WORKER_MODE)\b"
    r"|(^|\.)(_ray_(actor_id|weak_ref)|_actor_id|_py_driver_sys_path|(global|core|client)_worker|gcs_client)(\.|$)"
)


def names_in(source: str) -> Iterator[str]:
    """Yield what the source imports or accesses, and the strings that may name a module or an attribute."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            yield from (prefix + alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute):
            yield ast.unparse(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def private_names_in(source: str) -> list[str]:
    return [name for name in names_in(source) if PRIVATE_NAME.search(name)]


@pytest.mark.long
def test_no_other_module_uses_the_private_api() -> None:
    sources = {file.relative_to(PACKAGE).as_posix(): file.read_text() for file in PACKAGE.rglob("*.py")}
    found = {name: names for name, source in sources.items() if "ray" in source and (names := private_names_in(source))}
    del found["ray/private.py"]
    assert found == {"formats/stored_names.py": ["ray.autoscaler"]}  # which stands for rayraft.ray.autoscaler


@pytest.mark.parametrize(
    "source",
    [
        "import ray._private.worker",
        "from ray import _raylet",
        "from ray.experimental import internal_kv",
        "ray.util.client.ray.is_default()",
        "ray.get_runtime_context().worker.core_worker",
        "getattr(handle, '_actor_id', None)",
        "command = ['-m', 'ray.scripts.scripts']",
    ],
)
def test_source_scan_detects_uses_of_the_private_ray_api(source: str) -> None:
    assert private_names_in(source)


def test_every_wrapper_of_the_private_ray_api_has_a_fallback_if_that_api_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(private, "ray", SimpleNamespace(__version__="99"))
    for module in [name for name in sys.modules if name.partition(".")[0] == "ray"]:
        monkeypatch.setitem(sys.modules, module, None)
    results = {}
    for name, function in inspect.getmembers(private, inspect.isfunction):
        if function.__module__ == private.__name__ and name != "_fallback":
            parameters = inspect.signature(function).parameters.values()
            results[name] = function(*[None for each in parameters if each.default is each.empty])
    monkeypatch.undo()
    assert {name: result for name, result in results.items() if result} == {
        "ray_command": ["ray"],
        "uses_default_connection": True,
    }
