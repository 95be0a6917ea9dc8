"""Sends each conversation to one server. It holds actor handles and an LRU cache, and logs."""

import collections
import logging
import zlib

import rayraft

logger = logging.getLogger(__name__)


class LoadBalancer:
    def __init__(self, remembered=4):
        self.servers = {}  # name: actor handle
        self.in_flight = {}  # name: number of requests
        self.sticky = collections.OrderedDict()  # conversation: name, least recently used first
        self.remembered = remembered

    @rayraft.command
    def add_server(self, name, server):
        self.servers[name] = server
        self.in_flight[name] = 0
        logger.info("added server %s", name)

    @rayraft.command
    def acquire_server(self, conversation):
        name = self.sticky.pop(conversation, None) or self._least_loaded(conversation)
        self.sticky[conversation] = name
        if len(self.sticky) > self.remembered:
            self.sticky.popitem(last=False)
        self.in_flight[name] += 1
        return name, self.servers[name]

    @rayraft.command
    def release_server(self, name):
        if not self.in_flight.get(name):
            raise ValueError(f"{name} has no request in flight")
        self.in_flight[name] -= 1

    @rayraft.query
    def loads(self):
        return self.in_flight, list(self.sticky.items())

    def _least_loaded(self, conversation):
        """Ties are broken with a checksum, because `hash` of a string differs between processes."""
        return min(self.servers, key=lambda name: (self.in_flight[name], zlib.crc32(f"{name} {conversation}".encode())))
