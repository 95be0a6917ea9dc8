"""The Raft algorithm, with no I/O, clock or threads. `rayraft.replica` drives it.

Start with `ready.py`, the contract with the caller, then read `raft.py`. `elections.py`, `leader.py` and
`membership.py` implement the main parts, and `types.py` defines the messages.

Two designs come from etcd-io/raft: the ready/advance loop (`ready.py`) and the tracking of followers (`progress.py`).
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
