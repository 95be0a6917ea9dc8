"""What a user's class calls: the decorators, and the time, timers and events of a command (`context.py`)."""
