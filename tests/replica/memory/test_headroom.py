"""The headroom is that of the tightest limit, as Ray's memory monitor and the kernel count it."""

from pathlib import Path

import pytest

from rayraft.replica.memory.headroom import UNLIMITED_BYTES, MemoryUsage, headroom, oom_kills, usage
from tests.replica.containers import GB, Container


@pytest.fixture
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Container:
    return Container(tmp_path, monkeypatch)


def test_memory_usage_excludes_the_page_cache_but_includes_shared_memory(container: Container) -> None:
    container.write("cgroup/memory.current", 15 * GB)
    container.write("cgroup/memory.stat", f"file {9 * GB}\nshmem {GB}\ninactive_file {5 * GB}\nactive_file {3 * GB}")
    assert usage() == MemoryUsage(7 * GB, 16 * GB)


def test_memory_usage_comes_from_the_tightest_nested_cgroup(container: Container) -> None:
    container.write("proc/self/cgroup", "0::/pod/ray")
    for name, limit, used in (("pod/ray", 4 * GB, GB), ("pod", 8 * GB, 7 * GB)):
        container.write(f"cgroup/{name}/memory.max", limit)
        container.write(f"cgroup/{name}/memory.current", used)
    assert usage() == MemoryUsage(7 * GB, 8 * GB)
    container.write("cgroup/pod/memory.max", "max")
    container.write("cgroup/pod/ray/memory.high", 3 * GB)
    assert usage() == MemoryUsage(GB, 3 * GB)


@pytest.mark.parametrize("visible", ["docker/abc/", ""])
def test_cgroup_v1_limits_are_read_from_the_nested_path_or_the_mount_root(container: Container, visible: str) -> None:
    container.write("proc/self/cgroup", "4:cpu,memory:/docker/abc\n0::/")
    container.write(f"cgroup/memory/{visible}memory.limit_in_bytes", 2**63 - 4096)
    container.write(f"cgroup/memory/{visible}memory.usage_in_bytes", 3 * GB)
    container.write(
        f"cgroup/memory/{visible}memory.stat", f"hierarchical_memory_limit {4 * GB}\ntotal_inactive_file {GB}"
    )
    container.write(f"cgroup/memory/{visible}memory.oom_control", "under_oom 0\noom_kill 3")
    assert usage() == MemoryUsage(2 * GB, 4 * GB)
    assert oom_kills() == 3


def test_host_memory_is_the_limit_when_tighter_than_the_container(container: Container) -> None:
    container.write("proc/meminfo", f"MemTotal: {64 << 20} kB\nMemAvailable: {1 << 20} kB")
    assert usage() == MemoryUsage(63 * GB, 64 * GB)
    assert headroom() < 0


def test_available_memory_counts_as_unlimited_when_the_system_reports_no_limit(container: Container) -> None:
    container.write("proc/meminfo", "")
    container.write("cgroup/memory.max", "max")
    assert headroom() == UNLIMITED_BYTES


def test_oom_kill_threshold_follows_the_ray_environment_variables(
    container: Container, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert MemoryUsage(0, 1000).ray_kill_threshold == 950
    monkeypatch.setenv("RAY_memory_usage_threshold", "0.5")
    assert MemoryUsage(0, 1000).ray_kill_threshold == 500
    monkeypatch.setenv("RAY_min_memory_free_bytes", "100")
    assert MemoryUsage(0, 1000).ray_kill_threshold == 900
