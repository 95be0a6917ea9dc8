"""The client side of sharding: one object partitioned by key across many groups."""
