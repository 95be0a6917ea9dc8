"""The Ray-specific part of the client: finding and calling nodes, and draining commands at exit.

Start with `endpoints.py`, which connects `rayraft.client` to the nodes. `callers.py` sets up the link to each node.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
