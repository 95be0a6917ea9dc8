"""A program's side of Ray: how its client finds and calls the nodes, and what it waits for when it ends."""
