"""Checks of a user's class: nondeterministic commands, queries that write, and changed packages."""
