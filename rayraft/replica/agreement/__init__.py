"""For a user's class, a caller hears a result only once a majority has computed the same one. Start at `agreement`."""
