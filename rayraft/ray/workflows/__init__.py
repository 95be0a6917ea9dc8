"""Building blocks for `rayraft.ray.flows`: runtime environments, actor lifecycle, dispatching and steps."""
