"""Finds the server that has cached most of a prompt. It has linked nodes and an RLock, and a timer evicts nodes."""

import threading

import rayraft


class Node:
    def __init__(self, word=None, parent=None):
        self.word = word
        self.parent = parent
        self.children = {}
        self.server = None
        self.last_used = 0


class PrefixRouter:
    def __init__(self, max_nodes=8):
        self.root = Node()
        self.max_nodes = max_nodes
        self.uses = 0
        self.tree_lock = threading.RLock()

    @rayraft.command
    def insert(self, prompt, server):
        with self.tree_lock:
            node = self.root
            for word in prompt.split():
                node = node.children.setdefault(word, Node(word, node))
            while node.parent:  # upwards, so that the least recently used node is always a leaf
                self.uses += 1
                node.server, node.last_used = server, self.uses
                node = node.parent

    @rayraft.query
    def match(self, prompt):
        """Return the number of cached words, and their server."""
        with self.tree_lock:
            node, length = self.root, 0
            for word in prompt.split():
                if word not in node.children:
                    break
                node, length = node.children[word], length + 1
            return length, node.server

    @rayraft.query
    def count_nodes(self):
        return len(self._nodes())

    @rayraft.command
    def start_eviction(self, interval_s):
        self._evict()
        rayraft.after(interval_s, self.start_eviction, interval_s)

    def _evict(self):
        with self.tree_lock:
            for node in sorted(self._nodes(), key=lambda node: node.last_used)[: -self.max_nodes]:
                del node.parent.children[node.word]

    def _nodes(self):
        with self.tree_lock:
            nodes = [self.root]
            for node in nodes:
                nodes += node.children.values()
            return nodes[1:]
