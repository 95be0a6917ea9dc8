"""The part of workflows that calls Ray: the workers, their runtime environments, and remote steps.

Start with `workers.py`. `actors.py` names and places them, `dispatching.py` creates them, and `tasks.py` runs steps.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
