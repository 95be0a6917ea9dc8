"""What a simulated run must satisfy: `invariants.py` after each step, and `oracle.py` at the end."""
