"""What the clients of one process share, and how they handle its forks, interrupts and exit."""
