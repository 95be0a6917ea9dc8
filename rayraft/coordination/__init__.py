"""Client API for locks, queues and workflows. `rayraft.machine.coordination` holds their replicated state."""
