"""What only the directories of older nodes need."""
