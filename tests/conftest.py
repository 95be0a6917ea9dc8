"""One local Ray cluster for the whole session, and a fixture that shuts groups down after each test."""

import contextlib
import functools
import gc
import logging
import os
import signal
import site
import sys
import tempfile
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import typer.testing
from hypothesis import settings

from rayraft.lab import cpu
from rayraft.lab.offline import offline_environment
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.ray.process.priority import set_niceness
from tests.light_ray import LIGHT_RAY, WORKER_SITE, use_light_ray

pytest_plugins = [
    "tests.s3",
    "tests.azurite",
    "tests.markers",
    "tests.skips",
    "tests.soak",
    "tests.stalls",
    "tests.timings",
    "tests.leaks",
    "tests.node_failures" if find_spec("ray") else "tests.without_ray",
]

# Each node is a process of its own, and starts half a second sooner with bytecode that is stored.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as a shell has it for what it starts in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)  # some tests interrupt themselves
# A busy machine must not fail a test, and each run has the same examples.
settings.register_profile("rayraft", deadline=None, derandomize=True)
settings.load_profile("rayraft")


def pytest_configure(config: pytest.Config) -> None:
    """Give the tests, and every Ray that they start, a temporary home. Packages and caches stay where they are."""
    os.environ.setdefault("PYTHONUSERBASE", site.getuserbase())
    os.environ.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))
    os.environ.setdefault("XDG_CONFIG_HOME", str(Path.home() / ".config"))
    home = tempfile.TemporaryDirectory(prefix="rayraft-home-", ignore_cleanup_errors=True)
    config.add_cleanup(home.cleanup)
    os.environ.update(offline_environment(Path(home.name)))
    if "RAY_TMPDIR" not in os.environ:  # Ray's default is shared by all users, and its socket paths must be short
        logs = tempfile.TemporaryDirectory(prefix="ray-", dir="/tmp", ignore_cleanup_errors=True)
        config.add_cleanup(logs.cleanup)
        os.environ["RAY_TMPDIR"] = logs.name
    if hasattr(config, "workerinput"):  # or `ray.init("auto")` could find the Ray of another xdist process
        os.environ["RAY_TMPDIR"] += f"/{config.workerinput['workerid']}"
        os.makedirs(os.environ["RAY_TMPDIR"], exist_ok=True)
    os.environ["RAY_worker_niceness"] = "5"  # noqa: SIM112  # at Ray's 15, a test's load starves a starting worker
    # By default, Ray Serve kills a proxy that a busy machine does not start within about 15 s.
    os.environ.update(RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="120", RAY_SERVE_PROXY_HEALTH_CHECK_TIMEOUT_S="120")


def pytest_collection_finish() -> None:
    gc.freeze()  # or each collection of garbage goes through all modules and tests again
    gc.set_threshold(20_000)  # simulations and models make many objects, and few cycles


@pytest.fixture(autouse=True)
def _restore_niceness() -> Iterator[None]:
    """A node or an actor that runs inside a test raises its priority, which later tests would inherit."""
    niceness = os.nice(0)
    yield
    if os.nice(0) != niceness:
        set_niceness(niceness)


@pytest.fixture(autouse=True)
def _restore_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica inside a test sets the rules of the whole process, which later tests would inherit."""
    monkeypatch.setattr(APPLY_CONTEXT, "rules", APPLY_CONTEXT.rules)


@pytest.fixture(autouse=True)
def _resume_forking() -> Iterator[None]:
    """A child that dies or hangs in a test stops the forks of the whole process, which later tests would inherit."""
    yield
    if forked := sys.modules.get("rayraft.replica.memory.forked"):  # Windows cannot import it
        forked._has_lost_child.clear()


@pytest.fixture(autouse=True)
def _no_stray_ray() -> Iterator[None]:
    """`rayraft.start` starts a Ray if there is none, and that one would keep the shared Ray from starting."""

    def is_running() -> bool:  # tests replace `ray.is_initialized`
        return getattr(sys.modules.get("ray._private.worker"), "_global_node", None) is not None

    was_running = is_running()
    yield
    if is_running() and not was_running:
        sys.modules["ray"].shutdown()
        pytest.fail("the test left a Ray running: use the ray_cluster fixture")


@pytest.fixture(autouse=True)
def _benchmarks_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other tests keep the machine busy."""
    monkeypatch.setattr(cpu, "MAX_SAMPLES", 0)


@pytest.fixture
def latest_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a replica, commands would run as if from an earlier release's log."""
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)


@pytest.fixture(scope="module", params=["in RocksDB", "in files"])
def entry_storage(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run a test a second time, with all but tiny entries stored like large ones. Helper processes do the same."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "in files":
            patch.setattr("rayraft.storage.log.rocks_store.MIN_FILED_BYTES", 100)
        yield


@pytest.fixture
def no_planned_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Groups take no snapshot when they stop or go idle, so there is a log to replay. It has no extra digests."""
    monkeypatch.setattr("rayraft.ray.settings.IDLE_SNAPSHOT_DELAY_SECONDS", None)
    monkeypatch.setattr("rayraft.ray.admin.stop_snapshots.StopSnapshots.take", lambda *args, **kwargs: None)


@pytest.fixture(scope="session", autouse=True)
def _build_the_cli_once() -> Iterator[None]:
    """`CliRunner.invoke` would build all commands from their signatures each time, which takes 0.1 s."""
    build = getattr(typer.testing, "_get_command", None)
    cached = functools.cache(lambda app, *registered: build(app))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            typer.testing,
            "_get_command",
            lambda app: cached(app, len(app.registered_commands), len(app.registered_groups)),
            raising=False,
        )
        yield


@pytest.fixture
def light_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a test that starts its own Ray in another process, and needs neither its dashboard nor its metrics."""
    use_light_ray(monkeypatch)


@pytest.fixture(scope="session")
def _worker_forks() -> Iterator[Path]:
    """The directory of `tests/worker_site/worker_forks.py`. The paths of sockets must be short."""
    with tempfile.TemporaryDirectory(prefix="forks-", dir="/tmp") as directory:
        yield Path(directory)


@pytest.fixture
def real_workers(ray_cluster: None, _worker_forks: Path) -> Iterator[None]:
    """The shared Ray starts new workers as Ray does, each with its own imports and its exact hash seed."""
    paused = _worker_forks / "paused"
    paused.touch()
    yield
    paused.unlink()


@pytest.fixture(scope="session")
def ray_cluster(_worker_forks: Path) -> Iterator[None]:
    import ray

    from tests.ray.local_machines import retry_startup

    with pytest.MonkeyPatch.context() as patch:
        for name, value in LIGHT_RAY.items():
            patch.setenv(name, value)
        with pytest.MonkeyPatch.context() as starting_ray:
            starting_ray.setenv("PYTHONPATH", str(WORKER_SITE), prepend=os.pathsep)
            if sys.platform == "linux":
                starting_ray.setenv("WORKER_FORKS", str(_worker_forks))
            # Run Ray's agents as they run without `ray[default]`: they start sooner, and collect no statistics.
            starting_ray.setattr(ray._private.utils, "get_dashboard_dependency_error", ImportError, raising=False)
            silent = {"include_dashboard": False, "log_to_driver": False, "logging_level": logging.ERROR}
            no_metrics = {"enable_metrics_collection": False}
            retry_startup(lambda: ray.init("local", num_cpus=4, _system_config=no_metrics, **silent))
        with contextlib.suppress(AttributeError):  # it opens the logs of all past workers ten times a second
            ray._private.worker._global_node.kill_log_monitor()
        yield
        ray.shutdown()


@pytest.fixture
def start_group(ray_cluster: None, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Return a function that starts groups in the test's own directory. They are shut down after the test."""
    with starting(tmp_path) as start:
        yield start


@pytest.fixture(scope="module")
def start_shared(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Any]]:
    """Return a function that starts groups for all tests of a file."""
    with starting(tmp_path_factory.mktemp("shared")) as start:
        yield start


@contextlib.contextmanager
def starting(directory: Path) -> Iterator[Callable[..., Any]]:
    import rayraft
    from rayraft.ray.admin.cluster import find_cluster

    names: list[str] = []

    def start(machine: type, name: str, **options: Any) -> rayraft.Handle:
        names.append(name)
        options.setdefault("data_dir", directory / name)
        options.setdefault("allow_colocated", True)
        options.setdefault("supervise", False)
        return rayraft.start(machine, name=name, **options)

    start.names = names  # type: ignore[attr-defined]  # for a test that starts one in another way
    yield start
    for name in dict.fromkeys(names):
        try:
            cluster = find_cluster(name)
        except rayraft.NoSuchGroup:
            continue
        cluster.shutdown()
    gc.collect()  # until they are collected, the handles of earlier tests keep looking for their nodes
