"""Aliases for names that stored pickles look up in this module (`rayraft.versions.pickled_as`)."""

from rayraft.sharding.handle import ShardedHandle as ShardedHandle
from rayraft.sharding.handle import ShardedObject as ShardedObject
from rayraft.sharding.handle import _rebuild as _rebuild
