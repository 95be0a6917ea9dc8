"""The Ray-specific part of the client: finding and calling nodes, and draining commands at exit.

Start with `endpoints.py`, which connects `rayraft.client` to the nodes. `callers.py` sets up the link to each node.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
