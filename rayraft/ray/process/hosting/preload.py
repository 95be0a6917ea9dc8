"""Preload every module that a node needs. The fork server imports this once."""

import gc

import rayraft.ray.process.hosting.guest
from rayraft.util.lazy import load_core

__all__ = ["rayraft"]
load_core()
gc.collect()
gc.freeze()  # a collection writes to every object it visits, which defeats copy-on-write
