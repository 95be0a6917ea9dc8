"""Fault injection, deterministic simulation and linearizability checking.

Start with `chaos/`, `simulation/` or `history/`, respectively. The modules beside them are helpers that they share
with the benchmarks.
"""
