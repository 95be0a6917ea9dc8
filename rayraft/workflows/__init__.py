"""Durable workflows. `rayraft.machine.coordination` holds their replicated state.

Start with `flow.py` and `steps.py`, the public API. `engine/` executes and replays a run, `effects/` records its calls
to objects, locks and other runs, and `values/` stores and identifies its code, arguments and results.
"""
