"""Commands that benchmark and test rayraft itself.

Start with `demo.py`, the smallest. Each module parses its options and calls `rayraft.lab`.
"""
