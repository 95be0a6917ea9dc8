"""Run many nodes on one machine, each in its own process, behind a single host actor.

An idle Ray worker uses 110 MB and nearly 1% of a core. A process without Ray, forked from a preloaded parent, uses a
tenth of the memory and no CPU time.
"""
