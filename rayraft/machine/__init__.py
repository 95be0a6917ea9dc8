"""The replicated state machine: applies the log to a user's object, and keeps client sessions, timers and shards.

Start with `protocol.py`, the interface that a node uses. `replicated.py` applies entries, `objects.py` calls the user's
object, `instance.py` holds it, and `api/decorators.py` defines `command` and `query`. The source of `keyvalue.py`, its
variants and `coordination/` is stored with users' data, so changing their code is a class upgrade.
"""

from rayraft.util.lazy import add_lazy_attributes

add_lazy_attributes(__name__)
