"""Building blocks for `rayraft.ray.workflows.workers`: runtime environments, actor lifecycle, dispatching and steps.

Start with `actors.py`, which names and places the actors. `dispatching.py` creates workers, and `tasks.py` runs steps.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
