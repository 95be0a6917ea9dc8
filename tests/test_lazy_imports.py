"""Lazy imports: a client needs neither Ray nor RocksDB, and import side effects hold in every import order."""

from __future__ import annotations

import ast
import os
import pickle
import re
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import rayraft
from rayraft.machine.foreign import Foreign

PACKAGE = Path(rayraft.__file__).parent
NEEDS_RAY = {"Cluster", "connect", "forget", "restore", "start"}
ASSERT_NO_RAY = "assert not {'ray', 'rocksdict'} & sys.modules.keys()"


def run(*parts: str, stdin: bytes = b"") -> None:
    """Run a program in a fresh interpreter, and fail with its output unless it succeeds."""
    program = "\n".join(["import sys", *map(textwrap.dedent, parts)])
    result = subprocess.run([sys.executable, "-c", program], input=stdin, capture_output=True, check=False)
    assert result.returncode == 0, f"{program}\n{result.stderr.decode()}"


def test_the_lazy_table_matches_the_typed_imports_and_all() -> None:
    imports = [node for node in ast.walk(ast.parse(Path(rayraft.__file__).read_text())) if type(node) is ast.ImportFrom]
    typed = {alias.name: node.module for node in imports if "." in str(node.module) for alias in node.names}
    assert typed == rayraft._MODULE_BY_NAME
    assert typed.keys() == {*rayraft.__all__, "__version__"}


def test_import_loads_nothing_else() -> None:
    run("""
        import rayraft
        assert {*rayraft.__all__} <= {*dir(rayraft)}
        assert not hasattr(rayraft, "missing") and not hasattr(rayraft, "ray.cluster")
        assert {name for name in sys.modules if name.startswith(("ray", "rocks"))} == {"rayraft", "rayraft.lazy"}
        """)


def test_the_client_api_and_reply_types_import_neither_ray_nor_rocksdb() -> None:
    names = ", ".join(sorted({*rayraft.__all__} - NEEDS_RAY))
    run(f"from rayraft import {names}", "import rayraft.spread.handle, rayraft.ray.spec", ASSERT_NO_RAY)


def test_submodules_resolve_as_attributes() -> None:
    run("""
        import rayraft
        rayraft.errors.NoQuorum, rayraft.machine.coordination.coordinator.Coordinator, rayraft.client.handle.Handle
        rayraft.replica.Replica, rayraft.ray.cluster.Cluster, rayraft.ray.process.hosting.host.Host
        from rayraft import *
        assert start is rayraft.ray.starting.start
        """)


def test_every_relocated_name_can_be_unpickled_first() -> None:
    pattern = re.compile(r'^@pickled_as\("([\w.]+)"(?:, "(\w+)")?\)\n(?:@.*\n)*(?:class|def) (\w+)', re.MULTILINE)
    found = [match for file in PACKAGE.rglob("*.py") for match in pattern.findall(file.read_text())]
    name_by_module = {module: alias or name for module, alias, name in found if not module.startswith("rayraft.ray.")}
    assert "rayraft.machine.attributes" in name_by_module
    for module, name in name_by_module.items():
        run(f"import pickle; pickle.loads(b'c{module}\\n{name}\\n.')", ASSERT_NO_RAY)


def test_a_process_that_already_has_ray_imports_nothing_later() -> None:
    run("""
        import ray, rayraft
        assert {*rayraft.__all__} <= vars(rayraft).keys()
        assert {"rayraft.ray.flows", "rayraft.ray.supervisor", "rayraft.ray.node"} <= sys.modules.keys()
        """)


@pytest.mark.parametrize("module", ["rayraft.ray.process.hosting.preload", "rayraft.testing"])
def test_hosted_nodes_and_sandboxes_load_everything(module: str) -> None:
    run(f"import {module}", "assert {*rayraft.__all__} <= vars(rayraft).keys()")


def test_object_refs_are_rejected_if_ray_is_imported_later() -> None:
    run("""
        from rayraft import BadCall
        from rayraft.machine.arguments import pickle_value
        import ray
        try:
            pickle_value([ray.ObjectRef.nil()])
        except BadCall as error:
            assert "dangling reference" in str(error)
        else:
            raise AssertionError("accepted")
        """)


def test_the_ray_backend_is_installed_if_ray_is_imported_later() -> None:
    run("""
        from rayraft.coordination.replay.runtime import workflow_runtime
        assert not workflow_runtime.backend.reference_types
        import ray
        assert ray.ObjectRef in workflow_runtime.backend.reference_types
        """)


def test_a_fork_is_detected_if_the_child_is_the_first_to_use_rayraft() -> None:
    run("""
        import os, rayraft, ray
        ray.is_initialized = lambda: True
        if os.fork():
            sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
        try:
            rayraft.ray.context.check_not_forked()
        except rayraft.ClientClosed:
            os._exit(0)
        os._exit(1)
        """)


def test_cached_functions_in_arguments_are_pickled_by_value() -> None:
    run("""
        import functools, pickle
        from rayraft.machine.arguments import pickle_value
        @functools.cache
        def double(number):
            return 2 * number
        data = pickle_value(double)
        del double
        assert pickle.loads(data)(2) == 4
        """)


def test_an_actor_handle_in_a_reply_stays_pickled_without_ray() -> None:
    program = """
        import pickle, rayraft
        try:
            pickle.loads(sys.stdin.buffer.read()).open()
        except rayraft.Unreadable as error:
            assert "has not imported Ray" in str(error)
        """
    run(program, ASSERT_NO_RAY, stdin=pickle.dumps(Foreign("ActorHandle", b"", b"cray.actor\nActorHandle\n.")))


def test_stored_source_is_not_bound_by_modules_that_load_later() -> None:
    run("""
        import rayraft
        from rayraft.machine.code.modules import KEYVALUE_MODULE, Overlay, Source
        with Overlay({KEYVALUE_MODULE: Source("class KeyValue: is_stored = True", "stored.py", False)}).installed():
            assert rayraft.KeyValue.is_stored
            rayraft.DiskKeyValue
        assert not hasattr(rayraft.KeyValue, "is_stored") and not hasattr(rayraft.DiskKeyValue, "is_stored")
        """)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_every_module_can_be_imported_first() -> None:
    files = [file.relative_to(PACKAGE.parent).with_suffix("") for file in PACKAGE.rglob("*.py")]
    modules = [".".join(file.parts).removesuffix(".__init__") for file in files if file.name != "__main__"]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(run, [f"import {module}" for module in modules]))


@pytest.mark.skipif(os.geteuid() != 0, reason="raising a priority requires root")
@pytest.mark.parametrize("is_worker", [True, False])
def test_only_a_ray_worker_imports_at_the_priority_of_its_raylet(is_worker: bool) -> None:
    run(f"""
        import os, ray
        raylet, seen = os.nice(0), []
        worker = os.nice(1)
        os.environ.pop("RAY_RAYLET_PID", None)
        if {is_worker}:
            os.environ["RAY_RAYLET_PID"] = str(os.getppid())
        sys.addaudithook(lambda event, args: event == "import" and args[0] == "rocksdict" and seen.append(os.nice(0)))
        import rayraft
        assert seen == [raylet if {is_worker} else worker], seen
        assert os.nice(0) == worker
        """)
