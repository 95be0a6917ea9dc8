"""Checks of a user's class: replays that differ, queries that write, and changed packages."""
