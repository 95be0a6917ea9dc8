"""Pydantic records that two indexes share, and a command that rejects bad input."""

import enum

from pydantic import BaseModel, Field

import rayraft
from tests.applications.classes.base import Seeded


class Stage(enum.Enum):
    STAGING = "staging"
    PRODUCTION = "production"


class ModelVersion(BaseModel):
    name: str
    accuracy: float = Field(ge=0, le=1)
    stage: Stage = Stage.STAGING
    tags: set[str] = set()


class ModelRegistry(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.versions = [ModelVersion(name="ranker", accuracy=0.5)]
        self.latest = {"ranker": self.versions[0]}

    @rayraft.command
    def register(self, fields):
        version = ModelVersion.model_validate(fields)
        self.versions.append(version)
        self.latest[version.name] = version
        return len(self.versions)

    @rayraft.command
    def promote(self, name):
        self.latest[name].stage = Stage.PRODUCTION

    @rayraft.query
    def history(self):
        return self.versions


def write(app, step):
    app.promote("ranker")
    count = app.register(ModelVersion(name="ranker", accuracy=1 / (step + 1), tags={"nightly", f"run-{step}"}))
    try:
        return app.register({"name": "ranker", "accuracy": 2})
    except ValueError:
        return count, "rejected"


def read(app):
    return [(version.accuracy, version.stage is Stage.PRODUCTION, sorted(version.tags)) for version in app.history()]
