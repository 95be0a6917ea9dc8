"""Compatibility package. The code is in `rayraft.ray.process.hosting`."""
