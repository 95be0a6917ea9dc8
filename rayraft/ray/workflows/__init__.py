"""Building blocks for `rayraft.ray.workflows.workers`: runtime environments, actor lifecycle, dispatching and steps.

Start with `actors.py`, which names and places the actors. `dispatching.py` creates workers, and `tasks.py` runs steps.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
