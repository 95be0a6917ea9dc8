"""Keeping a node's long-lived objects out of Python's garbage collections, which hold the GIL throughout.

Objects that survive the young generations are frozen. Reference counting still frees them, but their cycles remain
until `collect_all`, which `rayraft.ray.process.garbage` schedules.
"""

import contextlib
import gc
import os
import sys
import threading
from types import FrameType
from typing import NamedTuple

from rayraft.replica.memory.headroom import headroom, heap_bytes
from rayraft.util.linux import trim_heap

GC_THRESHOLD = 10_000  # allocations; exceeds those of in-flight calls, which reference counting frees
GROWTH_FACTOR = 1.5  # of the heap, between two searches for cycles
MIN_GROWTH_BYTES = 16 << 20
MIN_GARBAGE_FRACTION = 0.1  # of the heap; less is not worth a pause
TRIM_DELAY_SECONDS = 2.0
IS_INCREMENTAL = not gc.get_threshold()[2]  # early Python 3.14, whose increments may skip young garbage


class HeapSize(NamedTuple):
    """Two measures, because freed small objects stay resident, and a large buffer is only one block."""

    blocks: int
    resident: int

    @classmethod
    def measure(cls) -> HeapSize:
        return cls(sys.getallocatedblocks(), heap_bytes())

    def has_outgrown(self, earlier: HeapSize, factor: float = GROWTH_FACTOR) -> bool:
        """Return whether the heap has grown by ``factor``, or has used half of the headroom that it had."""
        growth = self.resident - earlier.resident
        return self.blocks > factor * earlier.blocks or (
            growth > MIN_GROWTH_BYTES and growth > min((factor - 1) * earlier.resident, headroom())
        )


def start_freezing() -> None:
    """Freeze long-lived objects from now on. Call this only in a process that exists to run a node."""
    if not is_freezing():
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.callbacks.append(_freeze_survivors)


def is_freezing() -> bool:
    return _freeze_survivors in gc.callbacks


def _freeze_survivors(phase: str, info: dict[str, int]) -> None:
    if phase == "stop" and info["generation"] >= (2 if IS_INCREMENTAL else 1):
        gc.freeze()
    # No collection interrupts C code, so an unpickled state may be young as a whole.
    if phase == "start" and info["generation"] < 2 and gc.get_count()[0] > 10 * GC_THRESHOLD:
        gc.freeze()


def collect_young() -> None:
    """Collect what is not frozen yet.

    Python counts allocations minus deallocations, so a state whose records are only replaced triggers no collection,
    and would become young as a whole.
    """
    gc.collect()


def collect_all() -> None:
    """Run a full collection, and return the free memory to the system so that `HeapSize` reflects it."""
    if is_freezing():
        gc.unfreeze()
    gc.collect()
    trim_heap()


class DelayedTrim:
    """Returns free memory to the system, which glibc keeps if it lies below any block that is still in use."""

    def __init__(self) -> None:
        self._timer: threading.Timer | None = None

    def schedule(self) -> None:
        """Trim in a thread once the requests for it pause, so that a series of large replies reuses its memory."""
        if not is_freezing():  # the process is not the node's own
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = threading.Timer(TRIM_DELAY_SECONDS, trim_heap)
        self._timer.name, self._timer.daemon = "rayraft-trim", True
        with contextlib.suppress(RuntimeError):  # without a thread, the memory stays available to this process
            self._timer.start()


def trial_collection() -> bytes:
    """In a forked child, return the seconds that a full collection takes, or nothing if it frees too little."""
    trim_heap()
    before, began = HeapSize.measure(), os.times().user  # system time goes to copy-on-write faults
    gc.callbacks.clear()
    gc.unfreeze()
    _collect_without_finalizers()
    trim_heap()
    sizes = zip(before, HeapSize.measure(), strict=True)
    is_worthwhile = any(old - new > MIN_GARBAGE_FRACTION * old for old, new in sizes)
    return str(os.times().user - began).encode() if is_worthwhile else b""


def _collect_without_finalizers() -> None:
    """Collect, but abort each Python finalizer on entry: it may delete a file, and the node runs it again."""

    def abort(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code is not arm.__code__:
            raise RuntimeError

    def arm(_: object = None) -> None:
        sys.setprofile(abort)

    sys.unraisablehook = arm  # Python removes a profile function that raises
    arm()
    gc.collect()
    sys.setprofile(None)
