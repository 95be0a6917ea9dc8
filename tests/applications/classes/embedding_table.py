"""A tensor with a view, a seeded generator, and gradients that accumulate across commands."""

import torch

import rayraft
from tests.applications.classes.base import Seeded


class EmbeddingTable(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.generator = torch.Generator().manual_seed(self.seed)
        self.table = torch.randn(6, 2, generator=self.generator)
        self.users = self.table[:3]
        self.bias = torch.nn.Parameter(torch.zeros(2))

    @rayraft.command
    def accumulate(self, user):
        self.users[user] += torch.rand(2, generator=self.generator)
        (self.users[user] + self.bias).square().sum().backward()

    @rayraft.command
    def apply_gradients(self):
        with torch.no_grad():
            self.bias -= 0.01 * self.bias.grad
        self.bias.grad = None

    @rayraft.query
    def embeddings(self):
        return self.table + self.bias.detach()


def write(app, step):
    app.accumulate(step % 3)
    app.apply_gradients()
    app.accumulate(0)


def read(app):
    return app.embeddings().tolist()
