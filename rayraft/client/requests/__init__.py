"""Turn calls into numbered requests, send them to the leader and retry them. Start with `pipeline.py`."""
