"""A PyTorch model with random weights, and an optimizer that shares its parameters."""

import torch

import rayraft
from tests.applications.classes.base import Seeded


class Trainer(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        torch.manual_seed(self.seed)
        self.model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.ReLU(), torch.nn.Linear(4, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)

    @rayraft.command
    def train(self, inputs, targets):
        self.optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(self.model(inputs), targets)
        loss.backward()
        self.optimizer.step()
        return loss.item()

    @rayraft.query
    def predict(self, inputs):
        with torch.no_grad():
            return self.model(inputs)

    @rayraft.query
    def weights(self):
        return self.model.state_dict()


def write(app, step):
    return app.train(torch.arange(6.0).reshape(2, 3) / (step + 1), torch.ones(2, 1))


def read(app):
    return app.predict(torch.ones(1, 3)).tolist(), {name: value.tolist() for name, value in app.weights().items()}
