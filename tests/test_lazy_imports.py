"""Lazy imports: a client needs neither Ray nor RocksDB, and import side effects hold in every import order."""

import ast
import inspect
import os
import pickle
import random
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.machine.pickling.external_objects import Foreign
from rayraft.testing.sandbox import DEPLOYMENT_OPTIONS, Sandbox
from tests.soak import Seeds
from tests.support import ASSERT_NO_RAY, run

PACKAGE = Path(rayraft.__file__).parent
NEEDS_RAY = {"as_actor", "Cluster", "connect", "durable", "forget", "restore", "save", "start", "task_key"}


def test_lazy_import_table_matches_the_typed_imports_and_dunder_all() -> None:
    statements = ast.parse(Path(rayraft.__file__).read_text()).body
    imports = next(node.body for node in statements if type(node) is ast.If)  # those for type checkers
    typed = {alias.asname: node.module for node in imports for alias in node.names}
    assert typed.keys() == rayraft._MODULE_BY_NAME.keys()
    for name, module in typed.items():
        assert getattr(import_module(module), name) is getattr(import_module(rayraft._MODULE_BY_NAME[name]), name)
    assert typed.keys() == {*rayraft.__all__, "__version__"}


def test_importing_rayraft_loads_only_stored_names_lazy_imports_and_fork_detection() -> None:
    run("""
        import rayraft
        assert {*rayraft.__all__} <= {*dir(rayraft)}
        assert not hasattr(rayraft, "missing") and not hasattr(rayraft, "ray.cluster")
        loaded = {name for name in sys.modules if name.startswith(("ray", "rocks"))}
        assert {name.removeprefix("rayraft.") for name in loaded} == {
            "rayraft", "formats", "formats.api_names", "formats.importer", "formats.stored_names",
            "machine.fidelity.identity", "util", "util.lazy", "util.locks", "util.per_process",
            "errors", "util.version_guard",
        }
        """)


def test_the_client_api_and_reply_types_import_neither_ray_nor_rocksdb() -> None:
    names = ", ".join(sorted({*rayraft.__all__} - NEEDS_RAY))
    run(f"from rayraft import {names}", "import rayraft.sharding.handle, rayraft.ray.spec", ASSERT_NO_RAY)


@pytest.mark.long
def test_the_gateway_client_does_not_load_the_build_configuration() -> None:
    run("""
        before = {*sys.modules}
        import rayraft.gateway.handles
        assert not [name for name in sys.modules.keys() - before if name.startswith("_sysconfigdata")]
    """)


@pytest.mark.long
def test_submodules_are_accessible_as_package_attributes_without_an_explicit_import() -> None:
    run("""
        import rayraft
        rayraft.errors.NoQuorum, rayraft.machine.coordination.coordinator.Coordinator, rayraft.client.handle.Handle
        rayraft.replica.Replica, rayraft.ray.admin.cluster.Cluster, rayraft.ray.process.hosting.host.Host
        from rayraft import *
        assert start is rayraft.ray.startup.start.start
        """)


FEATURES = {"coordination", "durable_actors", "front_actor", "gateway", "workflows"}
ASSERT_NO_FEATURE = f"""
    loaded = [name for name in sys.modules if name.startswith("rayraft.") and name.split(".")[1] in {FEATURES}]
    assert not loaded, loaded
    """
IN_A_WORKER = """
    import atexit, ray
    ray._private.worker.global_worker.mode = ray.WORKER_MODE
    atexit.register(setattr, ray._private.worker.global_worker, "mode", None)
    """


@pytest.mark.long
@pytest.mark.parametrize("start", ["import ray, rayraft", "import rayraft.ray.process.hosting.preload"])
def test_a_driver_and_the_fork_server_load_the_whole_core_and_no_feature(start: str) -> None:
    core = """
        assert {"start", "KeyValue", "Coordinator", "DiskDict"} <= vars(rayraft).keys()
        actors = {"rayraft.ray.control.supervisor", "rayraft.ray.process.service", "rayraft.ray.sharding.cluster"}
        assert actors <= sys.modules.keys()
        """
    run(start, core, ASSERT_NO_FEATURE)


@pytest.mark.long
def test_a_worker_loads_only_the_client_until_it_needs_the_admin_interface() -> None:
    program = """
        import gc, rayraft
        loaded = [name for name in sys.modules if name.startswith("rayraft.")]
        assert len(loaded) <= 260 and "rocksdict" not in sys.modules, len(loaded)
        assert gc.isenabled()
        from rayraft.ray.admin.cluster import Cluster
        assert Cluster("group", {}).operator()
        assert "rayraft.ray.control.supervisor" in sys.modules
        """
    run(IN_A_WORKER, program, ASSERT_NO_FEATURE)


def installed_copy(directory: Path) -> str:
    """Return the start of a program that imports rayraft from a copy, whose version `upgrade()` changes."""
    (package := directory / "rayraft").mkdir()
    for each in PACKAGE.iterdir():
        (package / each.name).symlink_to(each)
    return f"""
        import pathlib, pytest
        sys.path.insert(0, {str(directory)!r})
        def upgrade():
            file = pathlib.Path({str(package / "versions.py")!r})
            text = file.read_text().replace('__version__ = "', '__version__ = "9')
            file.unlink()
            file.write_text(text)
        """


@pytest.mark.long
@pytest.mark.parametrize("start", ["import rayraft", "import ray, rayraft"])
def test_a_feature_is_refused_once_another_version_is_installed(tmp_path: Path, start: str) -> None:
    program = """
        lock, store = rayraft.Lock, rayraft.KeyValue
        upgrade()
        uses = [lambda: rayraft.Flow, lambda: rayraft.connect("rayraft://localhost:1/kv"), lambda: rayraft.Queue]
        for use in uses:
            with pytest.raises(rayraft.WrongVersion, match=r"because 9\\S+ has been installed since it started"):
                use()
        from rayraft.machine.marks import command  # a stored name has no file
        assert not hasattr(rayraft, "missing") and rayraft.Semaphore
        """
    run(installed_copy(tmp_path), start, "rayraft.command", program, "assert 'rayraft.workflows' not in sys.modules")


@pytest.mark.long
def test_a_command_that_cannot_load_a_feature_stops_its_node_instead_of_failing(tmp_path: Path) -> None:
    program = """
        import ray, rayraft
        from tests.machine.support import ObjectMachine, run
        class Tracker:
            @rayraft.command
            def name_of(self, name):
                return getattr(rayraft, name).__name__
        machine = ObjectMachine(Tracker)
        assert run(machine, "name_of", "Job") == "Job"
        upgrade()
        from tests.machine.support import encode_call, pack_calls
        with pytest.raises(rayraft.ClassNotLoadable, match="rayraft restart"):
            machine.apply(pack_calls([encode_call("name_of", ("Flow",), {})]))
        """
    run(installed_copy(tmp_path), program)


@pytest.mark.long
def test_loading_the_features_reads_no_clock_and_no_random_source() -> None:
    """Otherwise a command would draw other values on the node that is the first to need a feature in it."""
    run("""
        import ray, rayraft
        sources, seen = {"time", "time_ns", "monotonic", "perf_counter", "urandom", "random", "getrandbits"}, []
        def record(frame, event, function):
            if event == "c_call" and function.__name__ in sources:
                seen.append(frame)
        sys.setprofile(record)
        for name in {*rayraft.__all__} - {"benchmark", "durable", "save"}:  # of no use in a command
            getattr(rayraft, name)
        sys.setprofile(None)
        assert not seen, seen
        """)


def test_a_node_of_a_users_class_and_its_client_load_no_feature(start_group: Callable[..., Any]) -> None:
    import ray

    def loaded_packages() -> set[str]:
        return {name.split(".")[1] for name in [*sys.modules] if name.startswith("rayraft.")}

    class Inspector:
        @rayraft.query
        def packages(self) -> set[str]:
            return loaded_packages()

        @rayraft.command
        def touch(self) -> None: ...

    @ray.remote(num_cpus=0, runtime_env={"env_vars": {"FRESH_WORKER": "1"}})
    def use(handle: Any) -> tuple[set[str], set[str], bool]:
        handle.touch()
        return handle.packages(), loaded_packages(), "rocksdict" in sys.modules

    start_group(rayraft.KeyValue, "unrelated", shards=2, nodes=1)  # a lookup of its host would load the server
    in_node, in_client, has_server = ray.get(use.remote(start_group(Inspector, "lean", nodes=1)))
    assert "replica" in in_node
    assert not in_node & FEATURES
    assert not in_client & FEATURES
    assert not has_server


@pytest.mark.long
def test_stored_source_of_the_coordinator_does_not_reach_features_that_load_later() -> None:
    run("""
        import ray, rayraft
        from rayraft.machine.code.modules import Overlay, Source
        with Overlay({"rayraft.machine.coordination.pools": Source("", "stored.py", False)}).installed():
            rayraft.Flow, rayraft.Lock, rayraft.durable
            from rayraft.workflows.on_ray.workers import SHARED_POOL
            import rayraft.gateway.handles
        """)


@pytest.mark.long
def test_a_forked_child_can_be_the_first_to_use_a_feature() -> None:
    run("""
        import os, ray, rayraft
        if os.fork():
            sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
        from rayraft.workflows.engine.runtime import workflow_runtime
        os._exit(0 if rayraft.Lock and ray.ObjectRef in workflow_runtime.backend.reference_types else 1)
        """)


SANDBOX_PROGRAM = """
    import rayraft, rayraft.testing.plugin, tests.conftest
    class Counter:
        def __init__(self, start):
            self.rows = rayraft.DiskDict()
            self.rows["count"] = start
        @rayraft.command
        def add(self):
            self.rows["count"] += 1
            return self.rows["count"]
        @rayraft.command
        def submit(self):
            sys.modules["ray"].remote(lambda: None).remote()
    sandbox = rayraft.testing.Sandbox()
    counter = sandbox.start(Counter, args=[1], nodes=3)
    assert counter.add() == 2
    sandbox.restart()
    assert counter.add() == 3
    """


@pytest.mark.long
def test_the_sandbox_imports_neither_ray_nor_rocksdb() -> None:
    workflow = """
        coordinator = sandbox.start(rayraft.Coordinator)
        assert rayraft.Flow(coordinator, "run", lambda: rayraft.step(len).remote("abc").result()).result() == 3
        sandbox.close()
        """
    run(SANDBOX_PROGRAM, workflow, ASSERT_NO_RAY)


@pytest.mark.long
def test_the_sandbox_refuses_ray_work_even_if_ray_is_imported_after_the_start() -> None:
    submit = """
        import pytest, ray
        ray.remote_function.RemoteFunction._remote = lambda *args, **kwargs: None
        with pytest.raises(rayraft.BadCall, match="cannot submit Ray work"):
            counter.submit()
        """
    run(SANDBOX_PROGRAM, submit)


def test_the_sandbox_accepts_the_parameters_of_start() -> None:
    parameters = {*inspect.signature(rayraft.start).parameters} - {"shards"}
    own = {*inspect.signature(Sandbox.start).parameters}
    assert parameters - own == DEPLOYMENT_OPTIONS


@pytest.mark.long
def test_object_ref_arguments_are_rejected_even_if_ray_is_imported_after_rayraft() -> None:
    run("""
        from rayraft import BadCall
        from rayraft.machine.pickling.arguments import pickle_value
        import ray
        try:
            pickle_value([ray.ObjectRef.nil()])
        except BadCall as error:
            assert "dangling reference" in str(error)
        else:
            raise AssertionError("accepted")
        """)


@pytest.mark.long
def test_ray_backend_is_installed_even_if_ray_is_imported_after_rayraft() -> None:
    run("""
        from rayraft.workflows.engine.runtime import workflow_runtime
        assert not workflow_runtime.backend.reference_types
        import ray
        assert ray.ObjectRef in workflow_runtime.backend.reference_types
        """)


@pytest.mark.long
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


def test_functools_cache_function_passed_as_an_argument_is_pickled_by_value() -> None:
    run("""
        import functools, pickle
        from rayraft.machine.pickling.arguments import pickle_value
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


def test_temporarily_overriding_a_modules_source_does_not_affect_lazily_imported_modules() -> None:
    run("""
        import rayraft
        from rayraft.machine.code.modules import KEYVALUE_MODULE, Overlay, Source
        with Overlay({KEYVALUE_MODULE: Source("class KeyValue: is_stored = True", "stored.py", False)}).installed():
            assert rayraft.KeyValue.is_stored
            rayraft.DiskKeyValue
        assert not hasattr(rayraft.KeyValue, "is_stored") and not hasattr(rayraft.DiskKeyValue, "is_stored")
        """)


def all_modules() -> list[str]:
    files = [file.relative_to(PACKAGE.parent).with_suffix("") for file in sorted(PACKAGE.rglob("*.py"))]
    return [".".join(file.parts).removesuffix(".__init__") for file in files if file.name != "__main__"]


@pytest.mark.long
def test_every_module_imports() -> None:
    run(*(f"import {module}" for module in all_modules()))


@pytest.mark.long
def test_a_module_can_be_the_first_that_an_interpreter_imports(seeds: Seeds) -> None:
    """An import cycle may fail only when it is entered at one module. Trying all of them takes minutes."""
    modules = all_modules()
    for seed in seeds(4, soak=60):
        run(f"import {random.Random(seed).choice(modules)}  # seed {seed}")


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="raising a priority requires root")
@pytest.mark.parametrize("is_worker", [True, False])
def test_import_temporarily_uses_the_raylets_cpu_priority_only_inside_a_ray_worker(is_worker: bool) -> None:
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
