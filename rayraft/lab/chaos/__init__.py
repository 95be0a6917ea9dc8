"""Chaos testing: a multi-machine Ray cluster in Linux namespaces, and a nemesis that injects faults.

Start with `run.py`. `testbed/machines.py` builds the cluster, `schedule.py` chooses the faults, `nemesis.py` injects
them, and `final_check.py` checks the result.
"""
