"""`@rayraft.durable`: an ordinary Ray actor runs once, and only its state is replicated, in a `KeyValue`.

Start with `decorator.py`, which wraps the actor's methods (`methods.py`). `loading.py` checks the class and its
arguments (`origin.py`), and restores the state (`attributes.py`). After each call, the `Keeper` pickles the state
(`values.py`). The `Saver` finds the changed blocks (`blocks.py`) and commits them with the call's outcome
(`outcomes.py`) to the store (`store.py`), for as long as this process may write there (`ownership.py`). `layout.py`
names the keys, and `hosting.py` asks Ray who the actor is.
"""
