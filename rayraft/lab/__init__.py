"""Benchmarks, fault injection, deterministic simulation and linearizability checking."""
