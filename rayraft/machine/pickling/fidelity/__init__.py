"""Keep what a plain pickle round trip changes: shared memory, gradients and identities. Report the rest as losses.

Start with `reducer.py`.
"""
