"""Tell which state digests are comparable.

Equal states can hash differently with other packages or another version of rayraft. So equal hashes always agree, but
unequal hashes prove a difference only if their tags are equal.

A node takes the tag of the packages in the log, which are a leader's, if they would give its state the same hash. So
only Python and the packages of objects in the state keep nodes from being compared.
"""

from enum import Enum
from typing import Any

from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.hashing import FOREIGN_ROWS as FOREIGN_ROWS
from rayraft.machine.hashing import UNTAGGED as UNTAGGED
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.images import ImageFinder, may_make_image

DIGEST_SCHEME = 3  # increment this whenever `content_digest` changes for any value
_SCHEME_WITH_PICKLED_ENUMS = 2  # it differs from scheme 3 only where Python pickles enums by name
# Replaces `UNTAGGED` for a state with enum members, because untagged digests in old logs may hash them by name.
ENUMS_TAG = f"{DIGEST_SCHEME}:enums"
CORRECTED = "+corrected"  # in a tag if a corrected class has loaded the state, which it may have changed
RELOADED = "+reloaded:"  # in a tag if loading has changed the hash of the object; the new hash follows
OMITTED = "+omitted:"  # in a tag before the name of each class that the digest leaves out, which ends with ";"
CHUNKED = "+chunks"  # in the tag of a comparison whose digests use `rayraft.machine.hashing.columns`
LINEAR = "+linear"  # likewise for `rayraft.machine.hashing.linear`
HAS_ENUMS = 2  # a flag in the last byte of `StateDigests.for_comparison`
HAS_IMAGES = 4  # likewise (`rayraft.machine.hashing.images`)
HASHES_AS_LOGGED = 8  # likewise: the logged packages are not this node's, but would give the same digest


def tag_of(environment: InstalledPackages | None, scheme: int = DIGEST_SCHEME) -> str:
    return UNTAGGED if environment is None else f"{scheme}:{environment.id:x}"


def omitted_classes(tag: str) -> set[str]:
    return {part.partition(";")[0] for part in tag.split(OMITTED)[1:]}


def has_foreign_rows(rows: RowStore, saved_tag: str, environment: InstalledPackages | None) -> bool:
    """Return whether rows that were saved with ``saved_tag`` may have other hashes than this node would give them.

    Two kinds of value can: objects from packages, if the packages differ, and enum members that were hashed by name.
    """
    if environment is None or saved_tag == tag_of(environment):
        return False
    differs_only_in_enums = saved_tag == tag_of(environment, _SCHEME_WITH_PICKLED_ENUMS)
    if rows.has_package_objects and not differs_only_in_enums:
        return True
    # Rows that were already foreign when they were saved may be of any scheme.
    may_be_of_older_scheme = not saved_tag.startswith(f"{DIGEST_SCHEME}:") or saved_tag.endswith(FOREIGN_ROWS)
    return may_be_of_older_scheme and rows.may_have_enum_names()


class UnchangedContent:
    """The stand-in for one digest of rayraft's own classes. It replaces nothing, and only sets ``flags``."""

    flags = 0

    def __call__(self, value: Any) -> Any:
        if issubclass(type(value), Enum):
            self.flags = HAS_ENUMS
        return value


class TaggedContent(UnchangedContent):
    """The `state_content` for one digest with ``tag``.

    A row keeps the hash from when it was written, and nodes upgrade at different entries. With `FOREIGN_ROWS`, a table
    that holds enums or objects from packages therefore counts only by its length.
    """

    def __init__(self, tag: str, *, omits_images: bool = False) -> None:
        self._has_foreign_rows = tag.endswith(FOREIGN_ROWS)
        self.images = ImageFinder(omits_images=omits_images)

    def __call__(self, value: Any) -> Any:
        content = self.without_rows(value)
        return content if content is not value else self.images(value)

    def without_rows(self, value: Any) -> Any:
        """Return the `state_content` of a value, or the length of a table whose rows are not comparable."""
        table = stored_table_of(value)
        if table is None:
            if issubclass(type(value), Enum):
                self.flags = HAS_ENUMS
            return state_content(value)
        if table.has_enums:
            self.flags = HAS_ENUMS
        has_images = any(map(may_make_image, table.classes))  # the rows are not read, so their classes decide
        self.images.has_images |= has_images
        is_foreign = self._has_foreign_rows and table.has_version_dependent_hashes
        return ("rows", table.length) if is_foreign or (has_images and self.images.omits_images) else value
