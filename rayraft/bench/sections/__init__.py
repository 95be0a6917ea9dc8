"""The sections of `rayraft bench`. Each measures one thing and returns its results.

Start with `index.py`, which lists them. `breakdown.py` is a short example.
"""
