"""Links: authenticated direct TCP connections between processes. This package does not depend on Ray.

Start with `hub.py`, the event loop over a process's connections, and `link.py`, the client side. `handshake.py` and
`frames.py` define the wire format.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
