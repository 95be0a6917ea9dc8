"""Section aliases. The CLI and reports show the alias; the JSON keeps the key, so saved runs stay comparable."""

from __future__ import annotations

from typing import Final

SECTION_ALIASES: Final = {  # alias: key
    "batched": "packed",
    "breakdown": "anatomy",
    "failover": "kills",
    "group-size": "nodes",
    "large-calls": "large_calls",
    "open-loop": "offered",
    "pipelined": "single",
    "sharding": "shards",
    "slow-disk": "slow_disk",
    "steady-state": "steady_state",
    "threads": "callers",
    "value-size": "sizes",
    "write-amplification": "writes",
    "ycsb": "workload",
}
_ALIAS_BY_SECTION_KEY: Final = {key: alias for alias, key in SECTION_ALIASES.items()}


def section_key(name: str) -> str:
    """Return a section's JSON key, given its key or its alias."""
    return SECTION_ALIASES.get(name, name)


def section_label(key: str) -> str:
    """Return a section's display name."""
    section, nodes = split_size(key)
    return with_size(_ALIAS_BY_SECTION_KEY.get(section, section), nodes)


def with_size(section: str, nodes: int | None) -> str:
    """Return the key of a section's results at one of several group sizes, such as ``reads@5``."""
    return f"{section}@{nodes}" if nodes else section


def split_size(key: str) -> tuple[str, int | None]:
    """Return the section and the group size of a key from `with_size`."""
    section, _, nodes = key.partition("@")
    return section, int(nodes) if nodes else None
