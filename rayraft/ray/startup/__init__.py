"""The phases of `rayraft.start`: validate the options, plan, then launch a group or attach to a running one.

Start with `options.py`, then read `plan.py`, `launch.py` and `attach.py`. `rayraft.ray.starting` calls them.
"""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
