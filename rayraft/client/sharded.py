"""Aliases for names that stored pickles look up in this module (`rayraft.versions.pickled_as`)."""

from rayraft.spread.handle import ShardedHandle as ShardedHandle
from rayraft.spread.handle import ShardedObject as ShardedObject
from rayraft.spread.handle import _rebuild as _rebuild
