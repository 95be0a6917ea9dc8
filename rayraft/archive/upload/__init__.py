"""The leader's side of the archive. `writer.py` uploads the log and snapshots, and drives the other modules."""
