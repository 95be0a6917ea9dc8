"""All code that calls Ray: the node process, its transport, and the operations that start and change groups.

Start with `startup/start.py` (`rayraft.start`), `admin/cluster.py` (the admin interface) or `node.py` (the node's
actor, whose internals are in `process/`). `private.py` holds every use of Ray's private API, each with a fallback.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
