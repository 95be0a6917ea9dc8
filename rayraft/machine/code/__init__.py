"""Ship a user's class to the nodes, store it there, and detect when its code has changed."""
