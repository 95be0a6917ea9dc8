"""The systems that rayraft is compared with, such as etcd, PySyncObj and DBOS.

Start with `systems.py`. `processes.py` manages their processes, and `clients/` holds the programs that load them.
"""
