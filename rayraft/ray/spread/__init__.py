"""Sharded objects: start, find and manage all shards as a unit."""
