"""The names that stored data contains. The readers of earlier formats are in the `formats/` of their own package.

Start with `stored_names.py`.
"""
