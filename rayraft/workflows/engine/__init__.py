"""The workflow engine: replays a function against its recorded history and records new outcomes.

Start with `worker.py`, which takes a run and executes it, then read `execution.py`. `step_calls.py` runs steps,
`recording.py` commits their outcomes, and `event_loop.py` makes asyncio deterministic.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
