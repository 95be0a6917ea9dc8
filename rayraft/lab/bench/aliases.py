"""Section aliases. The CLI and reports show the alias; the JSON keeps the key, so saved runs stay comparable."""

from __future__ import annotations

from typing import Final

SECTION_ALIASES: Final = {"breakdown": "anatomy", "sharding": "shards"}  # alias: key
_ALIAS_BY_SECTION_KEY: Final = {key: alias for alias, key in SECTION_ALIASES.items()}


def section_key(name: str) -> str:
    """Return a section's JSON key, given its key or its alias."""
    return SECTION_ALIASES.get(name, name)


def section_label(key: str) -> str:
    """Return a section's display name."""
    return _ALIAS_BY_SECTION_KEY.get(key, key)
