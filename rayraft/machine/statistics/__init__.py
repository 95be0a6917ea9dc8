"""Statistics per method, which are no part of the replicated state. Read `recorder.py` first."""
