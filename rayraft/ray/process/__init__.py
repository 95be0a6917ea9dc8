"""The internals of a node process. Its operations are in `service.py`, and its actor is `rayraft.ray.node`.

Start with `loop.py`, the event loop. `bootstrap.py` prepares a blank disk, `lifecycle.py` starts and stops the node,
and `transport.py` carries its Raft messages.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
