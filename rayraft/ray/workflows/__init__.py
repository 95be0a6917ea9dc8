"""What the actors in `rayraft.ray.flows` are built from: runtime environments, actor lifecycle, dispatching, steps."""
