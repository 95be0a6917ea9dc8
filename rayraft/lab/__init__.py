"""Fault injection, deterministic simulation and linearizability checking.

Start with `chaos/`, `simulation/` or `history/`, respectively. The modules beside them are shared helpers.
"""
