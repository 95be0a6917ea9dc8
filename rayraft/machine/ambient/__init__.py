"""What a command can reach without being given it: Python's clocks and random sources, and Ray."""
