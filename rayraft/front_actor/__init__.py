"""`as_actor`: a stateless Ray actor that forwards its calls to a replicated object.

Start with `actor.py`. `retries.py` handles Ray's retries of a call, and `outages.py` reports why calls wait.
"""
