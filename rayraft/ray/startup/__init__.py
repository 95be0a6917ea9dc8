"""The phases of `rayraft.start`: validate the options, gather facts, decide, then launch a group or attach to it.

Start with `options.py`, then read `facts.py`, `rayraft.archive.start_decision`, `plan.py`, `launch.py` and `attach.py`.
`rayraft.ray.startup.start` calls them.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
