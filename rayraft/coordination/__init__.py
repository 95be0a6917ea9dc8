"""Client API for locks, queues and barriers. `rayraft.machine.coordination` holds their replicated state.

Start with `locks.py` or `queues.py`. `mailbox.py` receives the coordinator's notifications for all primitives.
"""

from typing import TYPE_CHECKING

from rayraft.util.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
