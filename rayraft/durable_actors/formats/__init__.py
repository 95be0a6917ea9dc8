"""What only states of format 1 need."""
