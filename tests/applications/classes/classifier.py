"""A scikit-learn model that learns online."""

import numpy as np
from sklearn.linear_model import SGDClassifier
from sklearn.preprocessing import MaxAbsScaler

import rayraft
from tests.applications.classes.base import Seeded


class Classifier(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.scaler = MaxAbsScaler()
        self.model = SGDClassifier(random_state=np.random.RandomState(self.seed))
        self.learn(np.loadtxt(checkpoint).reshape(4, 2), [0, 0, 1, 1])

    @rayraft.command
    def learn(self, features, labels):
        self.model.partial_fit(self.scaler.partial_fit(features).transform(features), labels, classes=[0, 1])

    @rayraft.query
    def predict(self, features):
        return self.model.predict(self.scaler.transform(features))

    @rayraft.query
    def coefficients(self):
        return self.model.coef_


def write(app, step):
    features = np.random.RandomState(step).rand(8, 2)
    app.learn(features, (features[:, 0] > features[:, 1]).astype(int))


def read(app):
    return app.predict(np.eye(2)).tolist(), app.coefficients().tolist()
