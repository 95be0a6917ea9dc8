"""Client API for locks, queues and workflows. `rayraft.machine.coordination` holds their replicated state.

Start with `locks.py` or `queues.py` for a primitive, and with `flow.py` for workflows, whose engine is in `replay/`.
`mailbox.py` receives the coordinator's notifications for all of them.
"""

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
