"""Tell which state digests are comparable.

Equal states can hash differently with other packages or another version of rayraft. So equal hashes always agree, but
unequal hashes prove a difference only if their tags are equal.
"""

from __future__ import annotations

from typing import Any

from rayraft.machine.code.packages import InstalledPackages
from rayraft.machine.digest_content import content_of
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.disk.values import is_package_class

DIGEST_SCHEME = 2  # increment this whenever `content_digest` changes for any value
UNTAGGED = ""  # rayraft's own classes, and versions that predate tags
FOREIGN_ROWS = "+foreign-rows"  # the suffix of a tag if stored rows were hashed under another tag


def tag_of(environment: InstalledPackages | None) -> str:
    return UNTAGGED if environment is None else f"{DIGEST_SCHEME}:{environment.id:x}"


class TaggedContent:
    """The `content_of` for one digest with ``tag``.

    A row keeps the hash from when it was written, and nodes upgrade at different entries. With `FOREIGN_ROWS`, a table
    that holds objects from packages therefore counts only by its length.
    """

    def __init__(self, tag: str) -> None:
        self._has_foreign_rows = tag.endswith(FOREIGN_ROWS)
        self.is_portable = True  # whether the hash would be the same under every tag

    def __call__(self, value: Any) -> Any:
        if (table := stored_table_of(value)) is not None and table.has_package_objects:
            self.is_portable = False
            return ("rows", table.length) if self._has_foreign_rows else value
        content, kind = content_of(value), type(value)
        if content is not value or (is_package_class(kind) and kind.__module__ not in ("numpy", "numpy.dtypes")):
            self.is_portable = False
        return content
