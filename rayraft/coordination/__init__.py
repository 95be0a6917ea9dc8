"""Client API for locks, queues and barriers. `rayraft.machine.coordination` holds their replicated state.

Start with `locks.py` or `queues.py`. `mailbox.py` receives the coordinator's notifications for all primitives.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
