"""Everything that calls Ray: a node's process, what carries its messages, and what starts and changes groups.

From top to bottom:

| modules | what they do |
| --- | --- |
| `starting`, `connecting`, `restore`, `cluster` | what users call |
| `supervisor`, `inspection`, `supervision` | the actor that moves and replaces nodes, and how it decides |
| `flows`, `workflows/` | workflow workers, their dispatcher and their runtime environments |
| `spread/` | the same for an object in many groups |
| `operate/` | to found, resume, change and repair a group |
| `scheduling`, `autoscaler`, `draining`, `registry` | where auxiliary actors run, and what the head knows |
| `surveying`, `survey`, `ground`, `ends` | tasks that ask each machine about its disks and processes |
| `client/` | how a program reaches the nodes |
| `node`, `founding`, `leases`, `process/` | the process of a node |
| `spec`, `offers`, `placement`, `settings`, `names`, `wire` | what processes send each other, and what users choose |
| `session`, `context`, `pending` | this process's connection to Ray, and its calls under way |

Stored pickles and processes of other versions name modules in this folder: `tests/releases/test_names.py` lists them.
"""
