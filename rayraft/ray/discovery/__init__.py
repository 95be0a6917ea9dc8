"""Find a group's actors by name, and check that they are the right ones. Start with `names.py`."""
