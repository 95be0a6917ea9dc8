"""Load generation for the benchmarks, including YCSB, and verification of the results.

Start with `definition.py`, which says what to send. `run.py` and `loops.py` send it, and `verifier.py` checks it.
"""
