"""Run many nodes on one machine, each in its own process, behind a single host actor.

Start with `host.py`, the actor, then read `guest.py`, the process of a node. An idle Ray worker uses 110 MB and nearly
1% of a core. A process without Ray, forked from a preloaded parent, uses a tenth of the memory and no CPU time.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
