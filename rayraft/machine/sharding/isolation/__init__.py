"""Keep each call to the rows of its own keys.

Start with `calls`, which decides what a call may touch. `interception` reports its accesses to a container, and `undo`
reverts the changes of a command that was refused halfway.
"""
