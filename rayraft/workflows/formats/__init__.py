"""What only the histories of older runs need."""
