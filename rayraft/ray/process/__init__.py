"""The internals of a node process. Its operations are in `service.py`, and its actor is `rayraft.ray.node`.

Start with `loop.py`, the event loop. `bootstrap.py` prepares a blank disk, `lifecycle.py` starts and stops the node,
and `transport.py` carries its Raft messages.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
