"""Links: authenticated direct TCP connections between processes. This package does not depend on Ray.

Start with `hub.py`, the event loop over a process's connections, and `link.py`, the client side. `handshake.py` and
`frames.py` define the wire format.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
