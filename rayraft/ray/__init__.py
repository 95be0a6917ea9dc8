"""All code that calls Ray: the node process, its transport, and the operations that start and change groups.

Start with `starting.py` (`rayraft.start`), `cluster.py` (the admin interface) or `node.py` (the node's actor). Stored
pickles and other versions of rayraft refer to modules in this package by name. `tests/releases/test_names.py` lists
them.
"""

# The layers, from top to bottom:
# - `starting`, `restore`, `cluster`: the public API
# - `gateway`: the groups behind a gateway, and its detached actor
# - `supervisor`, `reconcile`, `supervision`: the actor that moves and replaces nodes, and its policy
# - `flows`, `workflows/`: workflow workers, their dispatcher and their runtime environments
# - `sharding/`: management of sharded objects
# - `operate/`: bootstrapping, resuming, reconfiguring and repairing a group
# - `scheduling`, `autoscaler`, `draining`, `registry`: placement of auxiliary actors, and state on the Ray head
# - `predecessors`: earlier groups whose fencing tokens a restore must exceed
# - `survey_tasks`, `survey`, `ground`, `ends`, `machine_tasks`: tasks that query a machine's disks and processes
# - `client/`: client connections to the nodes
# - `binding`: the check that the actors under a name belong to a handle's group
# - `node`, `founding`, `leases`, `process/`: the node process
# - `status_display`, `group_status`: node reports as tables
# - `spec`, `reports`, `offers`, `placement`, `settings`, `names`, `wire`: inter-process records and user settings
# - `session`, `context`, `pending`: this process's connection to Ray, and its in-flight calls
# - `private`: every use of Ray's private API, each with a fallback

from typing import TYPE_CHECKING

from rayraft.lazy import lazy_attributes

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_attributes(__name__)
