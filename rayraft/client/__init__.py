"""The client: batches and numbers calls, finds the leader, and retries requests. It does not depend on Ray.

Start with `handle.py`, the proxy that users call. `requests/pipeline.py` turns its calls into requests, `results.py`
delivers the replies, and `endpoints.py` is the interface to the nodes.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
