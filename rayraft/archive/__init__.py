"""The continuous archive: a group's log and snapshots in object storage. Nothing here depends on Ray."""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
