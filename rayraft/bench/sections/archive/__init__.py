"""The `archive` section: the cost of a continuous archive, and the time to restore from it.

Start with `section.py`.
"""
