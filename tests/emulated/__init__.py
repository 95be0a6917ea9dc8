"""Tests on emulated machines, each with its own network, processes and disk."""
