"""`@rayraft.durable`: an ordinary Ray actor runs once, and only its state is replicated, in a `KeyValue`.

Start with `decorator.py`, which wraps the actor's methods (`methods.py`). After each call, the `Keeper` pickles the
state (`values.py`) and commits it with the call's outcome (`outcomes.py`) to the store (`store.py`). `hosting.py` asks
Ray who the actor is.
"""
