"""Measure the peak memory of each full pass over the state, as a multiple of the object's size.

Run it with `python benchmarks/footprint.py`. It needs Linux but not Ray. Each measurement uses a fresh process.
"""

import gc
import multiprocessing
import os
import tempfile
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

from rayraft.machine.api.decorators import command
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.recursion import use_compact_pickle_memo
from rayraft.replica.memory.forked import fork

REPEATS = 3
STATE_FACTORIES: dict[str, Callable[[], Any]] = {
    "short strings": lambda: {f"key-{number}": f"{number:020}" for number in range(600_000)},
    "300-byte strings": lambda: {f"key-{number}": f"{number:0300}" for number in range(250_000)},
    "small objects": lambda: [SimpleNamespace(name=f"user-{number}", tags=[number]) for number in range(250_000)],
    "1 MB blobs": lambda: [os.urandom(1 << 20) for _ in range(100)],
}
MEASURED_OPERATIONS = (
    "fork: snapshot",
    "fork: digest",
    "pause: snapshot",
    "pause: compact",
    "pause: digest",
    "install",
    "upgrade",
)


class MeasuredObject:
    def __init__(self) -> None:
        self.data: Any = None

    @command
    def clear(self) -> None:
        self.data = None


def _read_proc_kilobytes(file: str, name: str) -> int:
    lines = Path("/proc/self", file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name))


def _peak_rss_growth(work: Callable[[], object]) -> int:
    """Return the peak growth of resident memory during ``work``, in kilobytes."""
    Path("/proc/self/clear_refs").write_text("5")
    before = _read_proc_kilobytes("status", "VmRSS")
    work()
    return _read_proc_kilobytes("status", "VmHWM") - before


def _peak_memory_in_forked_child(work: Callable[[], object]) -> int:
    def measured() -> bytes:
        return b"%d" % (_peak_rss_growth(work) + _read_proc_kilobytes("smaps_rollup", "Private_Dirty"))

    return int(fork(measured).wait(600))


def peak_memory_factor(shape: str, pass_name: str) -> float:
    machine, packed = ObjectMachine(MeasuredObject), pack_class(MeasuredObject)
    before = _read_proc_kilobytes("status", "VmRSS")
    machine._object.data = STATE_FACTORIES[shape]()
    size = _read_proc_kilobytes("status", "VmRSS") - before
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "state"

        def save() -> None:
            with (
                file.open("wb") as stream,
                use_compact_pickle_memo() if pass_name == "pause: compact" else nullcontext(),
            ):
                machine.save(stream)

        def install() -> None:
            machine.instance.discard_state()
            gc.collect()
            with file.open("rb") as stream:
                machine.restore(stream)

        if pass_name == "install":
            _peak_memory_in_forked_child(save)
        others = {
            "install": install,
            "upgrade": lambda: machine.upgrades.dry_run(machine.upgrades.pickled_state(), packed),
        }
        work: Callable[[], object] = machine.digest if pass_name.endswith("digest") else others.get(pass_name, save)
        return 1 + (_peak_memory_in_forked_child if pass_name.startswith("fork") else _peak_rss_growth)(work) / size


if __name__ == "__main__":
    print("|", " | ".join(["pass", *STATE_FACTORIES]), "|")
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        for name in MEASURED_OPERATIONS:
            factors = (
                [pool.apply(peak_memory_factor, (shape, name)) for _ in range(REPEATS)] for shape in STATE_FACTORIES
            )
            cells = (f"{median(each):.2f} ({min(each):.2f} to {max(each):.2f})" for each in factors)
            print("|", " | ".join([name, *cells]), "|")
