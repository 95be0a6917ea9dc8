"""Chaos testing: a multi-machine Ray cluster in Linux namespaces, and a nemesis that injects faults."""
