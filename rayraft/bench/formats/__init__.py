"""What only the results of older runs need."""
