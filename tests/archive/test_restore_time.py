import time
from collections.abc import Iterator
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

import rayraft
from rayraft.archive.restore_time import parse_restore_time

NINE = datetime(2020, 12, 24, 9, tzinfo=UTC).timestamp()
HOUR = 3600
PACIFIC = ZoneInfo("America/Los_Angeles")


@pytest.fixture(autouse=True)
def pacific_time() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "PST8PDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("at", "seconds_after_nine"),
    [
        ("2020-12-24 09:00 UTC", 0),
        ("2020-12-24T09:00:00Z", 0),
        ("20201224T090030Z", 30),
        ("2020-W52-4T09Z", 0),
        (" 2020-12-24 10:00+01:00 ", 0),
        ("2020-12-24 03:30:00 -0530", 0),
        ("2020-12-24 10+01", 0),
        ("2020-12-24 09:00:00,5 utc", 0.5),
        ("2020-12-24T09:00:00.250000000Z", 0.25),
        ("2020-12-24 UTC", -9 * HOUR),
        ("2020-12-24Z", -9 * HOUR),
        ("2020-12-23 24:00 UTC", -9 * HOUR),
        ("2020-12-24+01:00", -10 * HOUR),
        ("2020-12-24 -05:00", -4 * HOUR),
        ("2020-12-24 01:00", 0),
        ("2020-12-24_01:00", 0),
        ("2020-12-24-01:00:00", 0),
        ("2020-12-24", -HOUR),
        ("20201224", -HOUR),
        ("1608800400.5", 0.5),
        (1608800400, 0),
        (datetime(2020, 12, 24, 1), 0),
        (datetime(2020, 12, 24, 1, tzinfo=PACIFIC), 0),
    ],
)
def test_supported_time_formats_parse_to_the_expected_timestamp(at: object, seconds_after_nine: float) -> None:
    assert parse_restore_time(at) == NINE + seconds_after_nine


@pytest.mark.long
def test_a_naive_pandas_timestamp_is_local() -> None:
    pandas = pytest.importorskip("pandas")
    assert parse_restore_time(pandas.Timestamp("2020-12-24 01:00")) == NINE
    assert parse_restore_time(pandas.Timestamp("2020-12-24 10:00", tz="Europe/Berlin")) == NINE
    repeated = pandas.Timestamp("2020-11-01 09:30", tz="UTC")
    assert parse_restore_time(repeated.tz_convert(PACIFIC)) == repeated.timestamp()
    with pytest.raises(rayraft.BadConfiguration, match="such as"):
        parse_restore_time(pandas.NaT)


@pytest.mark.parametrize(
    "at",
    [
        *("yesterday", "", "24.12.2020", "2020-02-30", "2020-12-24 09:00 PST", "2020-12-24 09:00 UTC+1"),
        *("2020-12-24-05:00", "2020-12-24 09.5", "2020-12-24 24:01", "2020-12-24 09:00+25:00", "20201224090000"),
        *(True, float("nan"), 1e30, b"2020"),
    ],
)
def test_an_invalid_time_is_refused_with_examples(at: object) -> None:
    with pytest.raises(rayraft.BadConfiguration, match="such as"):
        parse_restore_time(at)


@pytest.mark.parametrize(
    ("at", "unit"),
    [("1608800400000", "milli"), (1608800400000, "milli"), (NINE * 1e6, "micro"), ("1608800400000000000", "nano")],
)
def test_timestamp_in_milliseconds_or_finer_units_is_rejected(at: object, unit: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=rf"in {unit}seconds .* Pass 1608800400\.000"):
        parse_restore_time(at)


@pytest.mark.parametrize("at", ["2020-11-01 01:30", datetime(2020, 11, 1, 1, 30)])
def test_ambiguous_dst_time_is_rejected_with_an_error_listing_both_utc_times(at: object) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=r"ambiguous.*2020-11-01 08:30:00 UTC.*2020-11-01 09:30:00 UTC"):
        parse_restore_time(at)


def test_datetime_fold_or_time_zone_resolves_an_ambiguous_dst_time() -> None:
    first = parse_restore_time("2020-11-01 08:30:00 UTC")
    assert parse_restore_time(datetime(2020, 11, 1, 1, 30, tzinfo=PACIFIC)) == first
    assert parse_restore_time(datetime(2020, 11, 1, 1, 30, fold=1)) == first + HOUR


@pytest.mark.parametrize("at", ["2020-03-08 02:30", datetime(2020, 3, 8, 2, 30, tzinfo=PACIFIC)])
def test_time_skipped_by_daylight_saving_is_rejected(at: object) -> None:
    with pytest.raises(rayraft.BadConfiguration, match="does not exist"):
        parse_restore_time(at)


def test_a_future_time_is_refused() -> None:
    with pytest.raises(rayraft.BadConfiguration, match="in the future"):
        parse_restore_time(time.time() + HOUR)
