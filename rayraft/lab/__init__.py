"""Benchmarks, fault injection, deterministic simulation and linearizability checking.

Start with `bench/`, `chaos/`, `simulation/` or `history/`, respectively. The modules beside them are shared helpers.
"""
