"""Which section applies which option. The help text and the warnings about ignored options both come from here."""

from __future__ import annotations

from typing import Any, Final

USER_METHODS: Final = "user methods"  # stands for the benchmark of any method of the user's object

_GROUP: Final = "nodes fsync links data_dir keep"
_STORE: Final = f"{_GROUP} records value_size seed"
_TIMED: Final = f"{_STORE} seconds warmup"
_USES: Final = {
    "sequential": f"{_TIMED} commands",
    "reads": f"{_TIMED} commands outstanding batch in_flight",
    "offered": f"{_TIMED} rate offered outstanding",
    "anatomy": f"{_TIMED} commands callers etcd",
    "single": f"{_TIMED} outstanding",
    "packed": f"{_TIMED} batch in_flight",
    "callers": f"{_TIMED} callers clients",
    "coroutines": f"{_TIMED} callers",
    "processes": f"{_TIMED} processes outstanding",
    "sizes": f"{_GROUP} records seed seconds warmup value_sizes batch in_flight",
    "curve": f"{_TIMED} rate etcd",
    "workload": f"{_TIMED} workload properties clients outstanding rate",
    "nodes": f"{_TIMED} group_sizes batch in_flight",
    "shards": f"{_TIMED} shards",
    "reshard": f"{_TIMED} shards snapshot_keys",
    "peers": f"{_TIMED} etcd callers caller_processes outstanding batch in_flight",
    "steady_state": f"{_TIMED} etcd caller_processes",
    "network": f"{_TIMED} etcd batch in_flight",
    "locality": f"{_TIMED} etcd",
    "gateway": f"{_TIMED} etcd batch in_flight",
    "disk": f"{_GROUP} seed seconds commands etcd disk_gb disk_references disk_minutes",
    "workers": f"{_TIMED} etcd caller_processes",
    "handles": f"{_TIMED} etcd callers",
    "slow_disk": f"{_TIMED} etcd sync_delay_ms",
    "large_calls": f"{_GROUP} seed warmup array_mb pushes",
    "growth": f"{_GROUP} warmup growth_records",
    "kills": f"{_STORE} kills",
    "recovery": f"{_STORE} recovery_commands batch in_flight",
    "snapshots": f"{_GROUP} value_size seed seconds snapshot_keys",
    "archive": f"{_TIMED} archive archive_gb archive_records commands batch in_flight",
    "coordination": f"{_GROUP} value_size seconds commands kills",
    "workflows": f"{_GROUP} commands runs",
    "links": f"{_TIMED} callers",
    "tls": f"{_TIMED} commands batch in_flight",
    "memory": f"{_STORE} memory_commands batch in_flight",
    "writes": f"{_TIMED} outstanding batch in_flight",
    "idle": f"{_GROUP} seconds shards",
    "imports": "",
    USER_METHODS: "seconds warmup rate callers seed",
}

# The options that a section sets itself, whatever the user gives. `links` measures both settings.
FIXED_OPTIONS: Final[dict[str, dict[str, Any]]] = {
    **{name: {"nodes": 3, "fsync": True} for name in ("peers", "network", "locality", "gateway", "workflows")},
    "steady_state": {"fsync": True},
    "tls": {"links": True},
    "links": {"links": None},
}
OPTIONS_BY_SECTION: Final = {
    section: frozenset(options.split()).difference(FIXED_OPTIONS.get(section, ())) for section, options in _USES.items()
}
# (section, option): the options that take its place if they are set too.
OVERRIDDEN_BY: Final = {
    ("sequential", "seconds"): ("commands",),
    ("offered", "offered"): ("rate",),
    ("callers", "callers"): ("clients",),
    ("workload", "clients"): ("rate",),
    ("nodes", "nodes"): ("group_sizes",),
    (USER_METHODS, "callers"): ("rate",),
}
# These start their own processes on this machine, so the options that choose a Ray cluster do not move them.
LOCAL_SECTIONS: Final = ("tls", "imports")


def sections_using(option: str) -> tuple[str, ...]:
    """Return the built-in sections that apply an option."""
    return tuple(name for name, options in OPTIONS_BY_SECTION.items() if option in options and name != USER_METHODS)
