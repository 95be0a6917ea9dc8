"""Workload files and -p options have CoreWorkload's meaning, and unusable properties are reported."""

import random
from collections import Counter
from itertools import islice
from pathlib import Path

import pytest

from rayraft.bench.load.ycsb import WORKLOADS, Distribution, generate_operations, generate_scan_lengths, key_namer
from rayraft.bench.load.ycsb_config import WorkloadConfig, configure_workloads
from rayraft.errors import BadConfiguration


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def configure(text: str, *overrides: str) -> WorkloadConfig:
    Path("mine").write_text(text.replace(";", "\n"))
    return configure_workloads([Path("mine")], overrides)[0]


def keys(text: str, count: int = 10_000) -> list[int]:
    return [key for _, key in islice(generate_operations(configure(text).workload, 100), count)]


def test_workload_file_defaults_match_ycsb_core_workload() -> None:
    config = configure("recordcount=7 ")
    assert config.workload.description == "95% read, 5% update; uniform"
    assert (config.records, config.operations, config.seconds, config.threads, config.target) == (
        7,
        None,
        None,
        1,
        None,
    )
    assert config.workload.scan_lengths.values == range(1, 1001)
    assert config.hashed_keys
    assert not config.warnings


@pytest.mark.parametrize("name", ["core", "site.ycsb.workloads.CoreWorkload", "com.yahoo.ycsb.workloads.CoreWorkload"])
def test_core_workload_is_known_by_its_name_in_each_tool(name: str) -> None:
    config = configure(f"recordcount=100;workload={name};readproportion=0.5;updateproportion=0.5")
    assert (config.records, config.workload.description, config.warnings) == (100, "50% read, 50% update; uniform", ())


def test_overrides_take_precedence_and_proportions_are_normalized() -> None:
    config = configure("readproportion=1;updateproportion=0;target=5", "scanproportion=3f", "target=6", " target = 7")
    assert (config.workload.description, config.target) == ("25% read, 75% scan; uniform", 7)


def test_overrides_keep_the_defaults_of_a_built_in_workload() -> None:
    (config,) = configure_workloads([WORKLOADS["E"]], ["minscanlength=99"])
    assert (config.workload.distribution, config.threads, config.field_lengths) == (Distribution.ZIPFIAN, None, None)
    assert {*islice(generate_scan_lengths(config.workload), 100)} == {99, 100}


def test_each_unsupported_property_causes_a_warning() -> None:
    text = "recordCount=1;table=t;hdr=1;readallfields=TRUE;fieldcount=2"
    typo, unknown, fixed = configure(text, "writeallfields=false").warnings
    assert typo == "mine, line 1: property 'recordCount' is not supported and is ignored; did you mean recordcount?"
    assert unknown.endswith("'hdr' is not supported and is ignored")
    assert fixed.startswith("-p: writeallfields=false is not supported")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (";recordcount=1e6", "mine, line 2: recordcount must be an integer, 0 or more, not '1e6'"),
        ("recordcount=5 # five", "A comment needs its own line"),
        ("recordcount=", "not ''"),
        ("threadcount=0", "from 1 to 10000"),
        ("readproportion=0,5", "a number such as 0.5"),
        ("readproportion=-1", "0 or more"),
        ("readproportion=NaN", "not 'NaN'"),
        ("readproportion=0;updateproportion=0", "has no operations"),
        ("hotspotopnfraction=80", "from 0 to 1"),
        ("exponential.percentile=100", "below 100"),
        ("requestdistribution=zipf", "one of uniform, zipfian"),
        ("minscanlength=9;maxscanlength=8", "at most maxscanlength, which is 8"),
        ("readallfields=yes", "one of true, false"),
        ("workload=site.ycsb.workloads.TimeSeriesWorkload", "the only supported workload class"),
        ("fieldlengthdistribution=histogram", "cannot read hist.txt"),
        ("workload=sysbench", "CoreWorkload or core"),
        ("Dear reader", "sets no YCSB property"),
        ("recordCount=5", "sets no YCSB property.*did you mean recordcount"),
        ("# recordcount=5", "sets no YCSB property"),
        ("table of contents;readallfields=true", "sets no YCSB property"),
    ],
)
def test_invalid_workload_file_is_rejected_with_the_reason(text: str, message: str) -> None:
    with pytest.raises(BadConfiguration, match=message):
        configure(text)


def test_workload_files_with_the_same_basename_get_distinct_names() -> None:
    Path("other").mkdir()
    for path in (paths := [Path("A"), Path("other/A")]):
        path.write_text("recordcount=1")
    names = [config.workload.name for config in configure_workloads([WORKLOADS["A"], *paths])]
    assert names == ["A", "./A", "other/A"]


def test_sequential_hotspot_and_exponential_distributions_pick_expected_keys() -> None:
    assert keys("requestdistribution=sequential", 102) == [*range(100), 0, 1]
    hot = keys("requestdistribution=hotspot;hotspotdatafraction=.1;hotspotopnfraction=.7")
    assert 6800 < sum(key < 10 for key in hot) < 7200
    recent = keys("requestdistribution=exponential;exponential.frac=.1;exponential.percentile=90")
    assert 8800 < sum(key >= 90 for key in recent) < 9200


def test_scan_and_field_lengths_follow_their_configured_distributions() -> None:
    zipfian = configure("scanlengthdistribution=zipfian;maxscanlength=10").workload
    counts = Counter(islice(generate_scan_lengths(zipfian), 5000))
    assert counts[1] > counts[2] > counts[10] > 0
    Path("hist.txt").write_text("BlockSize\t8\n0\t1\n1\t0\n2\t1\n")
    lengths = configure("fieldlengthdistribution=histogram").field_lengths
    assert lengths is not None
    assert {*lengths.sample(random.Random(0), 100)} == {8, 24}


def test_hashed_and_zero_padded_key_names_match_ycsb() -> None:
    hashed = key_namer(hashed=True, zero_padding=1)
    assert [hashed(0), hashed(1)] == ["user6284781860667377211", "user8517097267634966620"]
    assert key_namer(hashed=False, zero_padding=4)(42) == "user0042"
