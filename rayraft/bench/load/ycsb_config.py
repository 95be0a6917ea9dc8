"""Interpret the properties of YCSB's CoreWorkload, from a file of YCSB or go-ycsb, or from ``-p`` options."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from itertools import accumulate
from pathlib import Path
from typing import Final

from rayraft.bench.load.properties import Property, read_properties
from rayraft.bench.load.ycsb import Distribution, Lengths, Workload
from rayraft.errors import BadConfiguration

MAX_LENGTH: Final = 10_000_000  # of a scan or a field; a Zipfian distribution stores a weight for each length
MAX_THREADS: Final = 10_000
# CoreWorkload's defaults, which apply to files. Built-in workloads have their own.
CORE_DEFAULTS: Final = Workload(
    "", "", read=0.95, update=0.05, distribution=Distribution.UNIFORM, scan_lengths=Lengths(range(1, 1001))
)
# Properties that describe what the benchmark always does if they have this value, and why another value is ignored.
_FIXED_PROPERTIES: Final = {
    "readallfields": ("true", "a read returns the whole record"),
    "writeallfields": ("true", "an update writes the whole record"),
    "insertstart": ("0", "one client loads all records"),
    "dotransactions": ("true", "the load phase and the run phase both run"),
}
# These have no effect on a store without tables or field names, whose values are always verified.
_IRRELEVANT_PROPERTIES: Final = ("table", "fieldnameprefix", "readallfieldsbyname", "dataintegrity")
_CORE_WORKLOAD_NAMES: Final = ("CoreWorkload", "core")  # in YCSB, after a Java package, and in go-ycsb


@dataclass(frozen=True, slots=True)
class WorkloadConfig:
    """A workload and how to run it. None means that the corresponding `rayraft bench` option applies."""

    workload: Workload
    records: int | None
    operations: int | None
    seconds: int | None
    threads: int | None
    target: int | None  # ops/s of all threads together
    field_count: int
    field_lengths: Lengths | None
    hashed_keys: bool
    zero_padding: int
    properties: dict[str, str]  # as given, after overrides
    warnings: tuple[str, ...]


def configure_workloads(chosen: Sequence[Workload | Path], overrides: Iterable[str] = ()) -> list[WorkloadConfig]:
    """Read the workloads and apply ``key=value`` overrides to each. Raises BadConfiguration."""
    pairs = [(key.strip(), value) for key, _, value in (override.partition("=") for override in overrides)]
    overriding = {key: Property(value, "-p") for key, value in pairs}
    replaced = [
        f"-p {key}={value} is ignored: as in YCSB, the last value, {overriding[key].value}, is used"
        for key, value in pairs
        if value != overriding[key].value
    ]
    configs = []
    for one in chosen:
        if isinstance(one, Workload):
            configs.append(_configure(one, _PropertyReader(overriding), from_file=False))
            continue
        in_file = read_properties(one)
        reader = _PropertyReader(in_file | overriding)
        # Results are keyed by name, so files with the same name are told apart by their paths.
        is_ambiguous = [other.name for other in chosen].count(one.name) > 1
        name = (str(one) if one.name != str(one) else f"./{one}") if is_ambiguous else one.name
        config = _configure(replace(CORE_DEFAULTS, name=name), reader, from_file=True)
        if len(chosen) > 1 and not any(key.endswith("proportion") for key in reader.properties):
            alone = (
                f"{one} sets no proportions, so it runs the default mix. Each workload is measured separately, whereas "
                "YCSB's -P merges files. To merge them, concatenate the files, or set the properties with -p"
            )
            config = replace(config, warnings=(*config.warnings, alone))
        configs.append(config)
        if reader.known.difference(_FIXED_PROPERTIES, _IRRELEVANT_PROPERTIES).isdisjoint(in_file):
            typos = "".join(f". {warning}" for warning in config.warnings if "did you mean" in warning)
            raise BadConfiguration(
                f"{one} sets no YCSB property that has an effect here: expected lines such as recordcount=1000 and "
                f"readproportion=0.5{typos}"
            )
    return [replace(config, warnings=(*replaced, *config.warnings)) for config in configs]


def _configure(base: Workload, reader: _PropertyReader, *, from_file: bool) -> WorkloadConfig:
    if reader.text("workload", "CoreWorkload").rpartition(".")[2] not in _CORE_WORKLOAD_NAMES:
        raise reader.invalid("workload", "site.ycsb.workloads.CoreWorkload or core, the only supported workload class")
    workload = _read_workload(base, reader)
    if from_file or reader.properties:
        workload = replace(workload, description=_describe(workload))
    field_count, field_lengths = reader.integer("fieldcount", 10, 1, 10_000), _read_field_lengths(reader)
    return WorkloadConfig(
        workload,
        records=reader.integer("recordcount", 0, 0) or None,
        operations=reader.integer("operationcount", 0, 0) or None,
        seconds=reader.integer("maxexecutiontime", 0, 0) or None,
        threads=reader.integer("threadcount", int(from_file), 1, MAX_THREADS) or None,
        target=reader.integer("target", 0, 0) or None,
        field_count=field_count,
        field_lengths=field_lengths if from_file or any(map(_is_about_fields, reader.properties)) else None,
        hashed_keys=reader.choice("insertorder", "hashed", "ordered") == "hashed",
        zero_padding=reader.integer("zeropadding", 1, 0, 10_000),
        properties={key: one.value.strip() for key, one in reader.properties.items()},
        warnings=reader.warnings(),  # last, once every supported property has been read
    )


def _is_about_fields(key: str) -> bool:
    return key in ("fieldcount", "fieldlength", "fieldlengthdistribution")


def _read_workload(base: Workload, reader: _PropertyReader) -> Workload:
    distributions = dict.fromkeys(one.value for one in (base.distribution, *Distribution))
    scans = reader.length_range("minscanlength", "maxscanlength", base.scan_lengths.values[-1])
    zipfian_scans = reader.choice("scanlengthdistribution", "uniform", "zipfian") == "zipfian"
    workload = replace(
        base,
        read=reader.number("readproportion", base.read),
        update=reader.number("updateproportion", base.update),
        insert=reader.number("insertproportion", base.insert),
        scan=reader.number("scanproportion", base.scan),
        read_modify_write=reader.number("readmodifywriteproportion", base.read_modify_write),
        distribution=Distribution(reader.choice("requestdistribution", *distributions)),
        scan_lengths=Lengths.zipfian(scans) if zipfian_scans else Lengths(scans),
        hot_data=reader.number("hotspotdatafraction", base.hot_data, most=1),
        hot_operations=reader.number("hotspotopnfraction", base.hot_operations, most=1),
        recent_data=reader.number("exponential.frac", base.recent_data),
        recent_percentile=reader.number("exponential.percentile", base.recent_percentile),
    )
    if not workload.recent_data:
        raise reader.invalid("exponential.frac", "a number above 0")
    if not 0 < workload.recent_percentile < 100:
        raise reader.invalid("exponential.percentile", "a number above 0 and below 100")
    if not any(workload.proportions.values()):
        raise BadConfiguration(
            f"workload {base.name} has no operations: set readproportion, updateproportion, insertproportion, "
            "scanproportion or readmodifywriteproportion above 0"
        )
    return workload


def _describe(workload: Workload) -> str:
    """Describe the effective mix. The proportions are weights, so they need not add up to 1."""
    total = sum(workload.proportions.values())
    mix = (f"{100 * share / total:.3g}% {kind.value}" for kind, share in workload.proportions.items() if share)
    return f"{', '.join(mix)}; {workload.distribution.value}"


def _read_field_lengths(reader: _PropertyReader) -> Lengths:
    distribution = reader.choice("fieldlengthdistribution", "constant", "uniform", "zipfian", "histogram")
    histogram = reader.text("fieldlengthhistogram", "hist.txt")
    longest = reader.integer("fieldlength", 100, 1, MAX_LENGTH)
    reader.known.add("minfieldlength")
    if distribution == "constant":
        return Lengths((longest,))
    if distribution == "histogram":
        return _read_histogram(Path(histogram))
    lengths = reader.length_range("minfieldlength", "fieldlength", longest)
    return Lengths.zipfian(lengths) if distribution == "zipfian" else Lengths(lengths)


def _read_histogram(path: Path) -> Lengths:
    """Read a field length histogram. Its tab-separated lines are also valid properties."""
    reader = _PropertyReader(read_properties(path))
    block = reader.integer("BlockSize", 0, 1, MAX_LENGTH)
    buckets = [key for key in reader.properties if key != "BlockSize"]
    counts = [reader.integer(key, 0, 0) for key in buckets]
    if not (block and any(counts) and all(key.isdecimal() for key in buckets)):
        raise BadConfiguration(
            f"{path} is not a field length histogram: expected 'BlockSize N', then a 'BUCKET COUNT' line per bucket"
        )
    return Lengths(tuple((int(key) + 1) * block for key in buckets), tuple(accumulate(counts)))


class _PropertyReader:
    """Converts and validates properties, and tracks the keys that were looked up in order to report the others."""

    def __init__(self, properties: Mapping[str, Property]) -> None:
        self.properties, self.known = properties, {*_FIXED_PROPERTIES, *_IRRELEVANT_PROPERTIES}

    def text(self, key: str, default: str) -> str:
        self.known.add(key)
        return self.properties[key].value.strip() if key in self.properties else default

    def invalid(self, key: str, allowed: str) -> BadConfiguration:
        value, origin = self.properties[key]
        hint = ". A comment needs its own line" if "#" in value else ""
        return BadConfiguration(f"{origin}: {key} must be {allowed}, not {value!r:.100}{hint}")

    def integer(self, key: str, default: int, least: int, most: int | None = None) -> int:
        text = self.text(key, "")
        if key not in self.properties:
            return default
        if not (re.fullmatch(r"[+-]?\d{1,18}", text) and least <= int(text) <= (most or math.inf)):
            raise self.invalid(key, f"an integer from {least} to {most}" if most else f"an integer, {least} or more")
        return int(text)

    def number(self, key: str, default: float, most: float | None = None) -> float:
        # Java allows a type suffix, as in 0.5f.
        match = re.fullmatch(r"(\+?(?:\d{1,18}(?:\.\d*)?|\.\d+)(?:e[+-]?\d{1,2})?)[fd]?", self.text(key, "").lower())
        if key not in self.properties:
            return default
        if not (match and float(match[1]) <= (most or math.inf)):
            raise self.invalid(key, f"a number from 0 to {most}" if most else "a number such as 0.5, 0 or more")
        return float(match[1])

    def choice(self, key: str, default: str, *others: str) -> str:
        if (text := self.text(key, default).lower()) not in (default, *others):
            raise self.invalid(key, f"one of {', '.join((default, *others))}")
        return text

    def length_range(self, min_key: str, max_key: str, default_max: int) -> range:
        shortest, longest = self.integer(min_key, 1, 1), self.integer(max_key, default_max, 1, MAX_LENGTH)
        if shortest > longest:
            raise self.invalid(min_key, f"at most {max_key}, which is {longest}")
        return range(shortest, longest + 1)

    def warnings(self) -> tuple[str, ...]:
        """Return a warning for each property that has no effect."""
        warnings = []
        for key, (value, origin) in self.properties.items():
            if key in _FIXED_PROPERTIES:
                fixed, reason = _FIXED_PROPERTIES[key]
                text = self.choice(key, "true", "false") if fixed == "true" else str(self.integer(key, 0, 0))
                if text != fixed:
                    warnings.append(f"{origin}: {key}={value.strip()} is not supported and is ignored: {reason}")
            elif key not in self.known:
                similar = get_close_matches(key.lower(), self.known, 1, cutoff=0.87)
                hint = f"; did you mean {similar[0]}?" if similar else ""
                warnings.append(f"{origin}: property {key!r:.100} is not supported and is ignored{hint}")
        return tuple(warnings)
