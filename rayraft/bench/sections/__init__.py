"""The sections of `rayraft bench`. Each measures one thing and returns its results.

Start with `index.py`, which lists them. `gateway.py` is a short example of a comparison.
"""
