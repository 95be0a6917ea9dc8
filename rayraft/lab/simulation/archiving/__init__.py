"""The simulation of a group with an archive. Start with `scenario.py`."""
