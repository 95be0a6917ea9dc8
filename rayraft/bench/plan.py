"""The settings of a benchmark run, and the groups that it measures."""

import contextlib
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import Field, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, TypeVar

from rayraft.archive.urls import normalize_url
from rayraft.bench.group_watch import record_group
from rayraft.bench.leader_placement import client_address, machine_order, move_leader_to, usable_machines
from rayraft.bench.load.bottleneck import collect_warnings, warn
from rayraft.bench.load.definition import ClientStyle, Load, LoadResult
from rayraft.bench.load.run import run_load
from rayraft.bench.load.verifier import HISTORY_SAMPLE_INTERVAL, Verification, WriteVerifier
from rayraft.bench.load.ycsb import ALL_WORKLOADS, PUT_ONLY_WORKLOAD, WORKLOADS, Workload
from rayraft.bench.load.ycsb_config import WorkloadConfig
from rayraft.bench.peers.etcd_binary import check_etcd_path
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.session import DataDirSettings, machine_count, temporary_group
from rayraft.client.handle import Handle
from rayraft.errors import BadConfiguration
from rayraft.machine.keyvalue import KeyValue
from rayraft.ray.settings import GROUP_SIZES, Settings, invalid_group_size_error
from rayraft.util.text import counted

Number = TypeVar("Number", bound=float)

DEFAULT_PUT_VALUE_BYTES: Final = 256
NO_AUTO_SNAPSHOT_SETTINGS: Final = {"snapshot_entries": 1 << 62, "snapshot_bytes": 1 << 62}
DISK_REFERENCES: Final = ("etcd", "memory")
MAX_STORED_BYTES: Final = 64 << 20  # the default number of records shrinks to fit this size


@dataclass(frozen=True, slots=True)
class GroupUnderTest:
    """A group under test, preloaded with records."""

    handle: Handle
    verifier: WriteVerifier
    records: int
    seed: int
    progress_display: ProgressDisplay
    warmup: float = 0.0  # seconds

    def put_only_load(
        self, style: ClientStyle, width: int, batch: int = 1000, *, turn: int = 0, **options: Any
    ) -> Load:
        """Return a put-only load. Each ``turn`` writes the keys in a different order."""
        return Load(PUT_ONLY_WORKLOAD, self.records, style, width, batch, **{"seed": self.seed + turn, **options})

    def warm_up(self, load: Load) -> None:
        """Run the load for the warm-up time without measuring it."""
        if self.warmup:
            with self.progress_display.phase("Warming up"), collect_warnings():
                run_load(self.handle, replace(load, seconds=self.warmup, operations=None), self.verifier)

    def run(self, title: str, load: Load) -> LoadResult:
        """Run the load against the group and display the progress. A timed load is warmed up first."""
        if load.seconds:
            self.warm_up(load)
        with self.progress_display.phase(title, load.seconds or load.operations) as phase:

            def show(elapsed: float, done: int) -> None:
                phase.advance(elapsed if load.seconds else done, done)

            return run_load(self.handle, load, self.verifier, show)

    def verify(self) -> Verification:
        with self.progress_display.phase("Verifying all keys", self.records) as phase:
            return self.verifier.verify(self.handle, phase.advance)


class SharedGroup:
    """Keeps a section's group running for the next section with the same settings, to save startup time."""

    def __init__(self) -> None:
        self._exit_stack = contextlib.ExitStack()
        self._settings_key: object = None

    def get_or_start(self, kind: object, new: AbstractContextManager[GroupUnderTest]) -> GroupUnderTest:
        if self._settings_key != kind:
            self.close()
            self._group, self._settings_key = self._exit_stack.enter_context(new), kind
        return self._group

    def close(self) -> None:
        self._settings_key = None
        self._exit_stack.close()


def option(default: Any, help: str, *, least: float | None = None, name: str = "") -> Any:
    """Declare a `Plan` field that is also a `rayraft bench` option. ``name`` overrides the field name.

    `sections/index.py` lists the sections that apply it.
    """
    return field(default=default, metadata={"help": help, "least": least, "name": name})


@dataclass(frozen=True, slots=True)
class Plan:
    """The settings of one run. Most are options of `rayraft bench` and arguments of `rayraft.benchmark`."""

    seconds: float = option(
        8, "Duration of each measurement. The sequential section runs for this long only if it is set.", least=0.1
    )
    warmup: float = option(0, "Duration of the unmeasured load before each measurement.", least=0)
    rate: float | None = option(None, "Send this many calls per second in an open loop.", least=1)
    nodes: int = option(
        3,
        "Number of nodes in the group: 1, 3, 5, 7 or 9. With a list, such as 3,5,7, each section measures every size.",
    )
    delay_ms: str | None = option(
        None,
        "With --machines: the round-trip time between machines in milliseconds, or a list with one for each machine.",
    )
    jitter_ms: float = option(0, "With --delay-ms: the round-trip time varies by up to this much.", least=0)
    records: int = option(
        40_000, "Number of records in the store. The default shrinks for large values, to fit 64 MiB.", least=1
    )
    value_size: int | None = option(None, "Value size in bytes. Default: 256 for puts, 1000 for YCSB.", least=16)
    outstanding: int = option(10_000, "Number of calls that a pipelining client keeps in flight.", least=1)
    batch: int = option(2_000, "Number of puts per explicit batch.", least=1)
    in_flight: int = option(8, "Number of batches in flight.", least=1)
    seed: int = option(0, "Seed for the random keys and values.")
    etcd: str | None = option(
        None,
        "The etcd server binary to compare with. It must exist on every machine. Default: etcd on the PATH.",
    )
    sequential: int = option(
        1_000,
        "Number of commands of each kind, or of workflow steps.",
        least=20,
        name="commands",
    )
    callers: int = option(64, "Number of threads or coroutines.", least=1)
    caller_processes: int = option(32, "Number of callers in separate processes, or 0 to skip that load.", least=0)
    offered: tuple[float, ...] = option(
        (0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 1.0, 1.1),
        "Offered loads, as fractions of the peak throughput, which is measured first.",
    )
    processes: tuple[int, ...] = option((1, 4, 16, 64), "Numbers of client processes.")
    value_sizes: tuple[int, ...] = option((16, 256, 4 << 10, 64 << 10, 1 << 20), "Value sizes in bytes.", least=16)
    group_sizes: tuple[int, ...] = option((1, 3, 5, 7), "Numbers of nodes.")
    workloads: tuple[Workload | Path, ...] = option(
        tuple(WORKLOADS[name] for name in "ABCFD"),  # D runs last, as in YCSB, because it inserts
        "Paths of YCSB workload files, or built-in workloads: A (50% reads, 50% updates), B (95% reads), C "
        "(read-only), D (reads of recent records), E (scans), F (read-modify-write), W (write-only) or put "
        "(write-only, uniform keys).",
        name="workload",
    )
    properties: tuple[str, ...] = option(
        (), "Set a YCSB property, overriding the workload's value. Repeat it for each property."
    )
    clients: int | None = option(
        None,
        "Number of closed-loop threads. Default: --callers for threads, and one pipelining thread for ycsb.",
        least=1,
    )
    shards: int = option(8, "Number of shards across all machines.", least=1)
    snapshot_keys: int = option(1_000_000, "Number of records in the store.", least=64)
    recovery_commands: int = option(1_000_000, "Maximum number of commands that the node replays.", least=8)
    kills: int = option(10, "Number of times to kill the leader.", least=1)
    memory_commands: int = option(1_000_000, "Total number of commands.", least=8)
    runs: int = option(500, "Number of runs started per round.", least=1)
    archive: str | None = option(
        None,
        "The store, as a URL or a directory. A temporary prefix below it is used and then deleted. Default: SeaweedFS "
        "on loopback if it is installed, or else a temporary directory.",
    )
    archive_gb: float = option(1, "Size of the state to restore, in gigabytes.", least=0.001)
    archive_records: int = option(1_000_000, "Number of records in the long history. Each one is a file.", least=1)
    disk_gb: tuple[float, ...] = option((2.0, 10.0), "Sizes of the state, in gigabytes.")
    disk_references: tuple[str, ...] = option(
        DISK_REFERENCES,
        "Systems to compare DiskKeyValue with: etcd, memory (a KeyValue), or none. The disk section runs them in this "
        "order, at its smallest size.",
    )
    disk_minutes: float = option(
        60, "Cut the comparisons short once the section has run this long. They run last.", least=0
    )
    sync_delay_ms: float = option(3, "Time added to each sync.", least=0)
    array_mb: float = option(44, "Size of the array, in megabytes.", least=0.001)
    pushes: int = option(10, "Number of pushes and of pulls.", least=2)
    growth_records: int = option(2_000_000, "Number of records to add.", least=1)
    state_mb: float = option(
        1000, "Size of the largest state, in megabytes. The other large states are fractions of it.", least=1
    )
    archive_label: str = ""  # describes `archive` if the benchmark has started its server
    node_counts: tuple[int, ...] = ()  # the group sizes if `nodes` was given as a list; `nodes` is then the first
    group_pipes: bool = True  # whether the `group-size` section also measures the replicated write baseline
    read_kinds: tuple[str, ...] = ("linearizable", "lease", "follower", "stale")
    snapshots: int = 5
    # Fraction of `recovery_commands` written since the last snapshot, at each kill.
    recovery_parts: tuple[float, ...] = (0.05, 0.25, 0.5, 1.0)
    peer_batch: int = 120  # puts per etcd transaction; etcd's default limit is 128
    turns: int = 3  # minimum number of alternating rounds; one system's rounds add up to `seconds`
    disks: DataDirSettings = field(default_factory=DataDirSettings)
    # A leader that moves to its callers would change the latency in the middle of a measurement.
    settings: Settings = field(default_factory=lambda: Settings(follow_workload=False))
    shared: SharedGroup | None = None  # if set, sections share a group where possible
    given: tuple[str, ...] = ()  # the options that the user set, as opposed to defaults
    option_warnings: tuple[str, ...] = ()  # about given options that the run does not apply
    # The workloads as read before the run. Ray may replace a job's working directory, with its files, meanwhile.
    workload_configs: tuple[WorkloadConfig, ...] = ()
    repeat: int = 0  # the number of the current repeat, from 0

    @classmethod
    def from_options(
        cls,
        data_dir: str | Path | None = None,
        keep: bool = False,
        fsync: bool = True,
        links: bool = True,
        defaults: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Plan:
        """Build a plan from the options that the user set. Raises BadConfiguration if one is unknown or invalid.

        ``defaults`` replaces the defaults of other options, which still count as not given.
        """
        if unknown := [name for name in options if name not in PLAN_FIELDS_BY_OPTION]:
            raise unknown_option_error(unknown, PLAN_FIELDS_BY_OPTION)
        given = tuple(sorted(name for name, value in options.items() if value is not None))
        chosen = {
            PLAN_FIELDS_BY_OPTION[name].name: _parse_option(name, value, PLAN_FIELDS_BY_OPTION[name])
            for name, value in {**(defaults or {}), **{name: options[name] for name in given}}.items()
        }
        if counts := chosen.get("nodes"):
            chosen["nodes"] = counts[0]
            if len(counts) > 1:
                chosen = {"node_counts": counts, "group_sizes": counts} | chosen
        disks = DataDirSettings(Path(data_dir).expanduser() if data_dir else None, keep)
        return cls(**chosen, disks=disks, given=given).with_settings(fsync=fsync, links=links)

    @property
    def sizes_to_measure(self) -> tuple[int, ...]:
        return self.node_counts or (self.nodes,)

    @property
    def put_value_bytes(self) -> int:
        return self.value_size or DEFAULT_PUT_VALUE_BYTES

    @property
    def threads(self) -> int:
        """The number of closed-loop threads in the `threads` section."""
        return self.clients or self.callers

    def adjust(self, name: str, used: Number, reason: str) -> Number:
        """Return ``used``, a section's replacement for an option's value. Warn if the user gave another value."""
        wanted = getattr(self, PLAN_FIELDS_BY_OPTION[name].name)
        if name in self.given and used != wanted:
            warn(f"{name} {used}", f"{option_flag(name)} is {used:,} here, not {wanted:,}: {reason}.")
        return used

    @property
    def put_many_size(self) -> int:
        """The number of puts per `put_many` command: `batch`, capped at the number of keys per writer."""
        size = max(1, min(self.batch, self._fitting_records // self.in_flight))
        return self.adjust("batch", size, "a put_many command holds each of a writer's keys once; raise --records")

    @property
    def peer_record_count(self) -> int:
        """The number of records for the comparison with etcd, large enough that no transaction repeats a key."""
        return self.records_for(self.in_flight * self.peer_batch)

    @property
    def record_count(self) -> int:
        """The number of records to preload: as given, or else the default, reduced to fit `MAX_STORED_BYTES`."""
        return self.records_for(1)

    def records_for(self, keys: int) -> int:
        """Return the number of records for a load that needs this many keys. Warn if that is not `records`."""
        count = max(self._fitting_records, keys)
        if count < self.records:
            warn(
                f"records {count}",
                f"The store holds {count:,} records, because the default of {self.records:,} shrinks for large "
                "values. Set --records to choose the number.",
            )
        return self.adjust("records", count, "each writer needs its own keys")

    @property
    def _fitting_records(self) -> int:
        if "records" in self.given:
            return self.records
        return min(self.records, max(4 * self.in_flight, MAX_STORED_BYTES // self.put_value_bytes))

    def with_settings(self, **changes: Any) -> Plan:
        return replace(self, settings=replace(self.settings, **changes))

    def shut_down_shared_group(self) -> None:
        """Shut down the group that benchmark sections reuse, because it consumes resources even when idle."""
        if self.shared is not None:
            self.shared.close()

    @contextlib.contextmanager
    def start_group(self, stage: ProgressDisplay, cls: type = KeyValue, **options: Any) -> Iterator[Any]:
        """Start a group (or a sharded object, with ``shards``) with `rayraft.start` options; yield its handle."""
        self.shut_down_shared_group()
        size = counted(options["shards"], "shard") if "shards" in options else counted(self.nodes, "node")
        order = [] if options.keys() & {"shards", "placement"} else machine_order(usable_machines(), client_address())
        if order:
            options["placement"] = [machine.name for machine in order]
        group = temporary_group(self.disks, cls, nodes=self.nodes, settings=self.settings, **options)
        with stage.enter_with_progress(f"Starting {size}", group) as handle:
            if order:
                move_leader_to(handle, order[0].place)
            if 1 < (machines := machine_count(handle)) < self.nodes:  # the report's heading covers a single machine
                warn(f"{self.nodes} nodes", f"The {self.nodes} nodes shared {machines} machines.")
            record_group(handle)  # its leader is in place, so a change from here on disturbs the measurement
            yield handle

    @contextlib.contextmanager
    def preloaded_group(
        self, stage: ProgressDisplay, records: int = 0, verifier: WriteVerifier | None = None, **options: Any
    ) -> Iterator[GroupUnderTest]:
        """Start and preload a key-value store. ``verifier`` replaces the standard keys, values and checks."""
        records = records or self.record_count
        verifier = verifier or WriteVerifier(self.put_value_bytes, self.seed, HISTORY_SAMPLE_INTERVAL)
        with self.start_group(stage, **options) as handle:
            with stage.phase(f"Loading {records:,} records of {self.put_value_bytes:,} bytes", records) as phase:
                verifier.preload_records(
                    handle.options(chunked=True) if "shards" in options else handle, records, phase.advance
                )
            record_group(handle, records, self.put_value_bytes)
            yield GroupUnderTest(handle, verifier, records, self.seed, stage, self.warmup)

    def shared_group(self, stage: ProgressDisplay, records: int = 0) -> AbstractContextManager[GroupUnderTest]:
        """Return a preloaded key-value store, reusing the previous section's store if its settings match."""
        new = self.preloaded_group(stage, records)
        kind = (self.nodes, self.put_value_bytes, records or self.record_count, self.settings)
        if self.shared is None:
            return new
        target = self.shared.get_or_start(kind, new)
        record_group(target.handle, target.records, self.put_value_bytes)  # for each section that reuses it
        return contextlib.nullcontext(target)


PLAN_FIELDS_BY_OPTION: Final = {
    one.metadata["name"] or one.name: one for one in fields(Plan) if one.metadata
}  # by user-facing name


def unknown_option_error(unknown: Iterable[str], known: Iterable[str]) -> BadConfiguration:
    choices = sorted(known, key=lambda name: (name not in PLAN_FIELDS_BY_OPTION, name))
    return BadConfiguration(f"unknown option {', '.join(unknown)}: choose from {', '.join(choices)}")


def option_flag(name: str) -> str:
    """Return an option's name on the command line."""
    return "--property" if name == "properties" else f"--{name.replace('_', '-')}"


def _parse_option(name: str, given: Any, option: Field[Any]) -> Any:
    """Validate and convert an option's value. A list may be a comma-separated string, as in the CLI."""
    if name == "nodes":
        return _parse_group_sizes(given)
    if name == "archive":
        return normalize_url(given)
    if name == "etcd":
        return check_etcd_path(given)
    if name == "delay_ms":  # `Delay.parse` validates it
        return ",".join(map(str, given)) if isinstance(given, (list, tuple)) else str(given)
    if not isinstance(option.default, tuple):
        least, kinds = option.metadata["least"], (int, float) if "float" in str(option.type) else int
        if not (isinstance(given, kinds) and (least is None or least <= given < math.inf)):
            raise BadConfiguration(
                f"{name} must be a number{'' if least is None else f', {least} or more'}, not {given!r}"
            )
        return given
    if name == "properties":
        return _parse_properties(given)
    parts = _as_list(given)
    if name == "disk_references":
        if not {*parts} <= {*DISK_REFERENCES, "none"}:
            raise BadConfiguration(f"{name} must list {' or '.join(DISK_REFERENCES)}, or be none, not {given!r}")
        return tuple(part for part in dict.fromkeys(parts) if part != "none")
    if name == "workload":
        return tuple(dict.fromkeys(map(_parse_workload, parts)))
    if name == "group_sizes":
        return _parse_group_sizes(given)
    kind = type(option.default[0])
    try:
        numbers = tuple(map(kind, parts))
        if any(number != float(part) for number, part in zip(numbers, parts, strict=True)):  # a fraction, or NaN
            raise ValueError
    except TypeError, ValueError, OverflowError:
        whole = ", with no fractions" * (kind is int)
        raise BadConfiguration(f"{name} must be numbers separated by commas{whole}, not {given!r}") from None
    if not numbers or not all(0 < number < math.inf for number in numbers):
        raise BadConfiguration(f"{name} must be numbers above 0, not {given!r}")
    if (least := option.metadata["least"]) is not None and min(numbers) < least:
        raise BadConfiguration(f"{name} must be numbers, {least} or more, not {given!r}")
    return numbers


def _as_list(given: Any) -> list[Any]:
    """Return the values of a list option, given one value, several, or a comma-separated string."""
    if isinstance(given, str):
        return [part.strip() for part in given.split(",")]
    return [*given] if isinstance(given, Iterable) else [given]


def _parse_group_sizes(given: Any) -> tuple[int, ...]:
    """Return the distinct group sizes."""
    sizes = [int(part) if isinstance(part, str) and part.isdecimal() else part for part in _as_list(given)]
    for size in sizes or [given]:
        if size not in GROUP_SIZES:
            raise invalid_group_size_error(size)
    return tuple(dict.fromkeys(map(int, sizes)))


def _parse_workload(given: str | Path) -> Workload | Path:
    """Return the built-in workload with this name, or else the path of a workload file."""
    for one in ALL_WORKLOADS.values():
        if isinstance(given, str) and given.lower() == one.name.lower():
            return one
    path = Path(os.path.expanduser(str(given)))
    if not os.path.isfile(path):
        raise BadConfiguration(
            f"unknown workload {str(given)!r}: choose from {', '.join(ALL_WORKLOADS)}, or give the path of a YCSB "
            "workload file"
        )
    return path


def _parse_properties(given: Any) -> tuple[str, ...]:
    """Return ``key=value`` strings, given one such string, several, or a dictionary."""
    if isinstance(given, Mapping):
        given = [f"{key}={value}" for key, value in given.items()]
    properties = tuple(given) if isinstance(given, (list, tuple)) else (given,)
    for one in properties:
        if not isinstance(one, str) or "=" not in one.strip()[1:]:
            raise BadConfiguration(f"a property must be key=value, such as recordcount=1000, not {one!r}")
    return properties
