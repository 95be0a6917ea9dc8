"""A container that exists only as cgroup files, for the code that reads them."""

from pathlib import Path

import pytest

from rayraft.replica.memory import headroom

GB = 1 << 30


class Container:
    """A cgroup v2 with a limit of 16 GiB, on a machine with 64. Forked children see changes, too."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root_branch = directory
        monkeypatch.setattr(headroom, "PROC_ROOT", directory / "proc")
        monkeypatch.setattr(headroom, "CGROUP_ROOT", directory / "cgroup")
        monkeypatch.delenv("RAY_memory_usage_threshold", raising=False)
        monkeypatch.delenv("RAY_min_memory_free_bytes", raising=False)
        self.write("proc/meminfo", f"MemTotal: {64 << 20} kB\nMemAvailable: {60 << 20} kB")
        self.write("proc/self/cgroup", "0::/")
        (directory / "proc/self/statm").symlink_to("/proc/self/statm")
        self.write("cgroup/memory.max", 16 * GB)
        self.write("cgroup/memory.current", 0)

    def write(self, name: str, content: object) -> None:
        file = self.root_branch / name
        file.parent.mkdir(parents=True, exist_ok=True)
        (self.root_branch / "new").write_text(f"{content}\n")
        (self.root_branch / "new").replace(file)

    def leave(self, size: int) -> None:
        """Fill the container up to a headroom of ``size`` bytes."""
        self.write("cgroup/memory.current", headroom.MemoryUsage(0, 16 * GB).headroom - size)
