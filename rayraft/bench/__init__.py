"""Benchmarks: `rayraft bench`, `rayraft.benchmark` and `rayraft demo`.

Start with `suite.py`, which runs the `sections/` that a `plan.py` selects, on the cluster of a `session.py`. A section
applies a `load/` to rayraft and to its `peers/` through the `harness/`, and its results go into the `report/`.
"""
