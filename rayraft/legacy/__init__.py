"""What only older data, processes and programs need: their module names, and the readers of their formats."""
