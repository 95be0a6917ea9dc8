"""Compatibility module for names that stored pickles refer to (`rayraft.versions.pickled_as`)."""

from rayraft.ray.spread.cluster import ShardedCluster as ShardedCluster
from rayraft.ray.spread.cluster import _connect_group as _connect_group
