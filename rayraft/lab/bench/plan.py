"""The settings of a bench run, and the groups that it measures."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import Field, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final

from rayraft.client.handle import Handle
from rayraft.errors import BadConfiguration
from rayraft.lab.bench.load import Load, LoadResult, Style
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.run import run_load
from rayraft.lab.bench.session import Disks, store
from rayraft.lab.bench.witness import BENCH_EVERY, Verification, Witness
from rayraft.lab.bench.ycsb import ALL_WORKLOADS, PUT, WORKLOADS, Workload
from rayraft.machine.keyvalue import KeyValue
from rayraft.ray.settings import SIZES, Settings, bad_size

PUT_BYTES: Final = 256
STORED_BYTES: Final = 64 << 20  # limit for all records together, so there are fewer if values are large


@dataclass(frozen=True, slots=True)
class Target:
    """A group that is measured, with records in it."""

    handle: Handle
    witness: Witness
    records: int
    seed: int
    stage: Stage

    def puts(self, style: Style, width: int, batch: int = 1000, **options: Any) -> Load:
        """Return a load of plain puts."""
        return Load(PUT, self.records, style, width, batch, **{"seed": self.seed, **options})

    def run(self, title: str, load: Load) -> LoadResult:
        """Put the load on the group, and show the progress."""
        with self.stage.phase(title, load.seconds or load.operations) as phase:

            def show(elapsed: float, done: int) -> None:
                phase.advance(elapsed if load.seconds else done, done)

            return run_load(self.handle, load, self.witness, show)

    def verify(self) -> Verification:
        with self.stage.phase("Reading every key back", self.records) as phase:
            return self.witness.verify(self.handle, phase.advance)


class SharedGroup:
    """Holds the group of a section for the next one that needs the same kind, since starting one takes long."""

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self._kind: object = None

    def get(self, kind: object, new: AbstractContextManager[Target]) -> Target:
        if self._kind != kind:
            self.close()
            self._target, self._kind = self._stack.enter_context(new), kind
        return self._target

    def close(self) -> None:
        self._kind = None
        self._stack.close()


def option(default: Any, help: str, *, least: float | None = None, name: str = "", section: str = "") -> Any:
    """A setting that users can choose, by ``name`` if they have another one; ``section``: the only ones it is for."""
    return field(default=default, metadata={"help": help, "least": least, "name": name, "section": section})


@dataclass(frozen=True, slots=True)
class Plan:
    """The settings of one run. `rayraft bench` has options for most of them, and `rayraft.benchmark` arguments."""

    seconds: float = option(8, "How long each measurement of throughput takes.", least=0.1)
    nodes: int = option(3, "Nodes of the group: 1, 3, 5, 7 or 9.")
    records: int = option(
        40_000, "Records in the store. Large values get fewer, so that all take 64 MiB at most.", least=1
    )
    value_size: int | None = option(None, "Size of a value in bytes. Default: 256 for puts, 1000 for YCSB.", least=16)
    outstanding: int = option(10_000, "Calls that a client thread keeps under way when it does not wait.", least=1)
    batch: int = option(2_000, "Puts in a batch, where the caller packs them.", least=1)
    in_flight: int = option(8, "Batches under way at once.", least=1)
    seed: int = option(0, "Seed of the random keys and values.")
    sequential: int = option(
        1_000, "commands of each kind, or steps.", least=20, name="commands", section="sequential, reads, workflows"
    )
    callers: int = option(64, "threads or coroutines.", least=1, section="links, callers, coroutines, peers")
    offered: tuple[float, ...] = option(
        (0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 1.0, 1.1),
        "the loads, as parts of the highest rate, which is measured first.",
        section="offered",
    )
    processes: tuple[int, ...] = option((1, 4, 16, 64), "how many client processes.", section="processes")
    value_sizes: tuple[int, ...] = option((16, 256, 4 << 10, 64 << 10, 1 << 20), "bytes of a value.", section="sizes")
    group_sizes: tuple[int, ...] = option((1, 3, 5, 7), "how many nodes.", section="nodes")
    workloads: tuple[Workload, ...] = option(
        tuple(WORKLOADS[name] for name in "ABCFD"),  # D last, as in YCSB, for it inserts
        "YCSB's A (half reads, half updates), B (95 % reads), C (reads), D (reads of new records), "
        "F (read-modify-write); W (writes), put (writes, all keys alike).",
        name="workload",
        section="workload",
    )
    clients: int | None = option(
        None,
        "threads, each with one call at a time. Default: one thread, see --outstanding.",
        least=1,
        section="workload",
    )
    shards: int = option(8, "groups of the object on all machines.", least=1, section="shards")
    snapshot_keys: int = option(1_000_000, "records in the store.", least=64, section="snapshots")
    recovery_commands: int = option(
        1_000_000, "commands that the node has to replay at most.", least=8, section="recovery"
    )
    kills: int = option(10, "how often the leader is killed.", least=1, section="kills")
    memory_commands: int = option(1_000_000, "commands in all.", least=8, section="memory")
    runs: int = option(500, "runs started in each round.", least=1, section="workflows")
    group_pipes: bool = True  # whether section `nodes` measures the pipe, too
    read_kinds: tuple[str, ...] = ("linearizable", "lease", "follower", "stale")
    snapshots: int = 5
    recovery_parts: tuple[float, ...] = (0.05, 0.25, 0.5, 1.0)  # parts of them since the last snapshot, at each kill
    peer_batch: int = 120  # puts in a transaction of etcd, whose default limit is 128
    turns: int = 3  # how often systems are measured in turn, at least; all turns of one take `seconds`
    disks: Disks = field(default_factory=Disks)
    settings: Settings = field(default_factory=Settings)
    shared: SharedGroup | None = None  # not None: sections share a group where they can

    @classmethod
    def of(
        cls,
        data_dir: str | Path | None = None,
        keep: bool = False,
        fsync: bool = True,
        links: bool = True,
        **options: Any,
    ) -> Plan:
        """Return a plan with options of `rayraft bench`. Raises BadConfiguration for what is none, or not possible."""
        chosen = {one.name: _checked(name, options.pop(name), one) for name, one in OPTIONS.items() if name in options}
        if options:
            raise BadConfiguration(f"no option {', '.join(options)}: there are {', '.join(sorted(OPTIONS))}")
        disks = Disks(Path(data_dir) if data_dir else None, keep)
        return cls(**chosen, disks=disks).with_settings(fsync=fsync, links=links)

    @property
    def put_bytes(self) -> int:
        return self.value_size or PUT_BYTES

    def check(self, sections: Iterable[str]) -> None:
        """Raise BadConfiguration if a section cannot run here, or would have more writers than records."""
        writers = dict.fromkeys(("callers", "coroutines", "anatomy"), self.callers)
        writers["peers"] = max(self.callers, self.in_flight)
        for section in sections:
            if section in ("idle", "memory", "writes") and sys.platform != "linux":
                raise BadConfiguration(f"section {section} needs Linux, not {sys.platform}: choose other sections")
            needed = writers.get(section, self.in_flight)
            found = self.peer_records if section == "peers" else self.put_records
            if found < needed:
                raise BadConfiguration(f"section {section}: {needed} writers need as many records, not {found}")

    @property
    def many(self) -> int:
        """How many puts one command has: at most `batch`, and at most as many as each writer has keys."""
        return max(1, min(self.batch, self.put_records // self.in_flight))

    @property
    def peer_records(self) -> int:
        """How many records section `peers` uses: enough for transactions whose keys all differ."""
        return max(self.put_records, self.in_flight * self.peer_batch)

    @property
    def put_records(self) -> int:
        """How many records a group has: within `STORED_BYTES`, but enough for every writer."""
        return min(self.records, max(4 * self.in_flight, STORED_BYTES // self.put_bytes))

    def with_settings(self, **changes: Any) -> Plan:
        return replace(self, settings=replace(self.settings, **changes))

    def release(self) -> None:
        """End the shared group: an idle one still uses some of the machine."""
        if self.shared is not None:
            self.shared.close()

    def start(self, stage: Stage, cls: type = KeyValue, **options: Any) -> AbstractContextManager[Any]:
        """Start a new group, or with ``shards`` several, by options of `rayraft.start`. Give its handle."""
        self.release()
        title = f"Starting {options['shards']} groups" if "shards" in options else f"Starting {self.nodes} nodes"
        return stage.starting(title, store(self.disks, cls, nodes=self.nodes, settings=self.settings, **options))

    @contextlib.contextmanager
    def group(self, stage: Stage, records: int = 0, every: int = BENCH_EVERY, **options: Any) -> Iterator[Target]:
        """Start a new store and load every record. The history of one key in ``every`` is checked."""
        records, witness = records or self.put_records, Witness(self.put_bytes, self.seed, every)
        with self.start(stage, **options) as handle:
            with stage.phase(f"Loading {records:,} records of {self.put_bytes:,} bytes", records) as phase:
                witness.load(handle.options(in_parts=True) if "shards" in options else handle, records, phase.advance)
            yield Target(handle, witness, records, self.seed, stage)

    def shared_group(self, stage: Stage, records: int = 0) -> AbstractContextManager[Target]:
        """Do the same as `group`, but reuse the shared group if it fits, with all that was written to it."""
        new, kind = self.group(stage, records), (self.nodes, self.put_bytes, records or self.put_records, self.settings)
        return new if self.shared is None else contextlib.nullcontext(self.shared.get(kind, new))


OPTIONS: Final = {one.metadata["name"] or one.name: one for one in fields(Plan) if one.metadata}  # as users call them


def _checked(name: str, given: Any, option: Field[Any]) -> Any:
    """Return the value of an option as the plan has it. Lists may be text with commas, as on the command line."""
    if name == "nodes" and given not in SIZES:
        raise bad_size(given)
    if not isinstance(option.default, tuple):
        least, kinds = option.metadata["least"], (int, float) if name == "seconds" else int
        if given is not None and not (isinstance(given, kinds) and (least is None or given >= least)):
            raise BadConfiguration(
                f"{name} must be a number{'' if least is None else f', {least} or more'}, not {given!r}"
            )
        return given
    parts = [part.strip() for part in given.split(",")] if isinstance(given, str) else given
    if name == "workload":
        known = {one.name.lower(): one for one in ALL_WORKLOADS.values()}
        for part in parts:
            if str(part).lower() not in known:
                raise BadConfiguration(f"no workload {part!r}: there are {', '.join(ALL_WORKLOADS)}")
        return tuple(dict.fromkeys(known[part.lower()] for part in parts))
    try:
        numbers = tuple(type(option.default[0])(part) for part in parts)
    except (TypeError, ValueError):
        raise BadConfiguration(f"{name} must be numbers, separated by commas, not {given!r}") from None
    if not numbers or min(numbers) <= 0:
        raise BadConfiguration(f"{name} must be numbers above 0, not {given!r}")
    return numbers
