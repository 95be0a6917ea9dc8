"""All code that calls Ray: the node process, its transport, and the operations that start and change groups.

Start with `startup/start.py` (`rayraft.start`), `admin/cluster.py` (the admin interface) or `node.py` (the node's
actor, whose internals are in `process/`). `private.py` holds every use of Ray's private API, each with a fallback.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
