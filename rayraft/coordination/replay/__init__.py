"""The workflow engine: replays a function against its recorded history and records new outcomes."""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
