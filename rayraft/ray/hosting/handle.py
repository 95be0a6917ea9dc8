"""Compatibility module for names that older versions unpickle (`rayraft.versions.pickled_as`)."""

from rayraft.ray.process.hosting.handle import HostedNode as HostedNode
