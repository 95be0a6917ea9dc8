"""All that exists only for stored data: the names that it contains, and the readers of earlier formats.

Start with `stored_names.py`.
"""
