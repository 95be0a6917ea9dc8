"""The internals of a node process. Its remote interface is `rayraft.ray.node`."""
