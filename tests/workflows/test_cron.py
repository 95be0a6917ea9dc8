"""Compiled cron expressions, checked against cronsim and against the daylight saving rule."""

from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rayraft.machine.coordination.cron import DAY, Cron, Timetable, tick_name
from rayraft.workflows.cron import compile_cron

cronsim = pytest.importorskip("cronsim")
NOW = 1_800_000_000  # 2027-01-15T08:00:00Z
# Changes at 02:00, at midnight, by half an hour, by two hours, and around Ramadan.
ZONES = "Europe/Berlin", "America/Havana", "Australia/Lord_Howe", "Antarctica/Troll", "Africa/Casablanca"


def field(low: int, high: int, *extras: str) -> st.SearchStrategy[str]:
    number = st.integers(low, high)
    span = st.lists(number, min_size=2, max_size=2).map(lambda ends: f"{min(ends)}-{max(ends)}")
    plain = st.one_of(st.just("*"), number.map(str), span)
    term = st.one_of(plain, st.builds("{}/{}".format, plain, st.integers(1, 20)), st.sampled_from(["*", *extras]))
    return st.lists(term, min_size=1, max_size=2).map(",".join)


def ticks(cron: Cron, after: int, count: int, until: float = float("inf")) -> list[int]:
    found: list[int] = []
    while len(found) < count and (tick := cron.next_tick(found[-1] if found else after)) is not None and tick <= until:
        found.append(tick)
    return found


@pytest.mark.long
@settings(derandomize=True, max_examples=150, deadline=None)
@given(
    st.tuples(
        st.one_of(st.just(""), field(0, 59)),
        field(0, 59),
        field(0, 23),
        field(1, 29, "L", "LW", "L,31"),
        field(1, 12, "feb", "JAN-MAR"),
        field(0, 7, "5L", "7L", "MON#5", "0#1", "sat", "mon-fri"),
    ).map(" ".join),
    st.sampled_from(["UTC", "Asia/Kathmandu", "Pacific/Kiritimati"]),
    st.integers(NOW, NOW + 3000 * DAY),
)
def test_cron_fire_times_match_the_cronsim_library(expression: str, zone: str, after: int) -> None:
    expected = islice(cronsim.CronSim(expression, datetime.fromtimestamp(after, ZoneInfo(zone))), 8)
    assert ticks(compile_cron(expression, zone, NOW), after, 8) == [tick.timestamp() for tick in expected]


@pytest.mark.long
@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize(
    ("minutes", "hours"), [("30", "2"), ("0", "0"), ("0,15,45", "0-3,23"), ("*/20", "2"), ("15", "*"), ("*/10", "*")]
)
@pytest.mark.parametrize("seconds", ["", "0 "])
def test_cron_fires_correctly_across_daylight_saving_transitions(
    zone: str, minutes: str, hours: str, seconds: str
) -> None:
    expression, tz = f"{seconds}{minutes} {hours} * * *", ZoneInfo(zone)
    cron, is_fixed_time = compile_cron(expression, zone, NOW), "*" not in minutes + hours
    for transition in [*cron.transitions[4:6], *cron.transitions[-2:]]:
        times = range(transition - 6 * 3600, transition + 6 * 3600, 300)
        clock = [datetime.fromtimestamp(time, tz).replace(tzinfo=None) for time in times]
        assert clock[-1] - clock[0] != timedelta(seconds=times[-1] - times[0])
        matches = {*takewhile(clock[-1].__ge__, cronsim.CronSim(expression, clock[0]))}
        if is_fixed_time:  # due when the clock first reaches or passes a match
            due = {next((time for time, shown in zip(times, clock, strict=True) if shown >= m), 0) for m in matches}
        else:
            due = {time for time, shown in zip(times, clock, strict=True) if shown in matches}
        for after in times[::4]:
            assert ticks(cron, after, 200, times[-1]) == sorted(tick for tick in due if tick > after)


def test_compiled_cron_utc_offsets_match_zoneinfo_at_every_transition() -> None:
    for zone in ZONES:
        cron = compile_cron("* * * * *", zone, NOW)
        for time, before, after in zip(cron.transitions, cron.offsets, cron.offsets[1:], strict=False):
            found = [datetime.fromtimestamp(each, ZoneInfo(zone)).utcoffset() for each in (time - 1, time)]
            assert found == [timedelta(seconds=before), timedelta(seconds=after)]
    assert compile_cron("@daily", "Europe/Berlin", NOW).transitions[-1] > NOW + 49 * 365 * DAY


def test_cron_finds_a_rare_date_and_returns_none_for_an_impossible_one() -> None:
    leap_monday = datetime(2044, 2, 29, tzinfo=UTC).timestamp()
    assert compile_cron("0 0 * 2 MON#5", "UTC", NOW).next_tick(NOW) == leap_monday
    assert compile_cron("* * */31 2 MON#5", "Europe/Berlin", NOW).next_tick(NOW) is None


@settings(derandomize=True, max_examples=60, deadline=None)
@given(st.lists(st.integers(0, 40_000), min_size=1, max_size=8), st.sampled_from(["all", "latest", "skip"]))
def test_each_cron_tick_is_due_at_most_once_under_every_missed_tick_policy(gaps: list[int], missed: str) -> None:
    timetable, covered, now = Timetable([(NOW, compile_cron("*/5 * * * *", "UTC", NOW))]), 0, NOW
    for gap in gaps:
        passed, now, started = [*range(now // 300 * 300 + 300, now + gap + 1, 300)], now + gap, []
        while True:
            due, covered = timetable.due(covered, now, missed, 7)
            assert len(due) <= 7
            started += due
            if not due:
                break
        assert started == {"all": passed, "latest": passed[-1:], "skip": [t for t in passed if t > now - 60]}[missed]


def test_scheduled_run_name_is_the_schedule_name_plus_utc_timestamp() -> None:
    assert tick_name("report", NOW + 3723) == "report/2027-01-15T09:02:03Z"
