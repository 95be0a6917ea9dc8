"""Ray's private API is used in one module, and its removal is an error."""

import ast
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray
from ray.experimental import internal_kv

import rayraft
from rayraft.ray import private
from rayraft.ray.machines import autoscaler, draining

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


WRAPPERS = [
    name
    for name, function in inspect.getmembers(private, inspect.isfunction)
    if function.__module__ == private.__name__ and not name.startswith("_")
]


@pytest.mark.parametrize("name", WRAPPERS)
def test_missing_api_is_an_error_that_names_the_version_and_a_remedy(name: str) -> None:
    function = getattr(private, name)
    parameters = inspect.signature(function).parameters.values()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(private, "ray", SimpleNamespace(__version__="99"))
        for module in [name for name in sys.modules if name.partition(".")[0] == "ray"]:
            patch.setitem(sys.modules, module, None)
        with pytest.raises(private.UnsupportedRay, match=r"Ray 99 lacks .* `pip install 'ray>=2\.55"):
            function(*[None for each in parameters if each.default is each.empty])


def test_attribute_that_ray_no_longer_reads_is_not_assigned_silently() -> None:
    with pytest.raises(private.UnsupportedRay):
        private.set_driver_import_path(SimpleNamespace(), ["/app"])


def test_missing_api_does_not_pass_for_no_drains_or_no_autoscaler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(private, "_connected_worker", object)
    for read in (draining.draining_ray_nodes, autoscaler.autoscaler_status):
        with pytest.raises(private.UnsupportedRay):
            read()


def test_process_without_a_connection_to_ray_gets_empty_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray._private.worker, "global_worker", ray._private.worker.Worker())
    monkeypatch.setattr(ray._private.worker, "_global_node", None)
    monkeypatch.setattr(internal_kv, "global_gcs_client", None)
    assert private.call_kv_store("get", b"key") is None
    assert private.pin_package("gcs://package.zip", 1) is False
    assert private.drain_deadlines_ms(1.0) == {}
    assert private.read_autoscaler(1.0) is None
    assert private.own_ray_processes() == []
    assert private.driver_import_path() == []
    assert not private.is_ray_worker()


def test_unreachable_head_is_not_taken_for_a_missing_api(monkeypatch: pytest.MonkeyPatch) -> None:
    head = Mock(**{"internal_kv_get.side_effect": ConnectionError})
    monkeypatch.setattr(internal_kv, "global_gcs_client", head)
    assert private.try_kv_store("get", b"key") is None
    with pytest.raises(ConnectionError):
        private.call_kv_store("get", b"key")


def test_only_the_exit_of_exit_actor_counts_as_one() -> None:
    assert private.is_actor_exit(private.actor_exit_error())
    assert not private.is_actor_exit(SystemExit(0))
