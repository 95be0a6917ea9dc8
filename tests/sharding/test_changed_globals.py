"""A reshard is refused if commands have changed a global, which would stay behind in its shard."""

from typing import Any

import msgspec
import pytest

from rayraft.machine.sharding.attributes.commands import SURVEY_ATTRIBUTES, AttributeSurvey
from rayraft.sharding.attributes import attribute_obstacle
from tests.machine.code.test_compatibility import Deployment, group  # noqa: F401
from tests.machine.support import ask, run

pytestmark = pytest.mark.usefixtures("latest_rules")
SCRIPT = """
credits, settings = {}, {}

@rayraft.by_key("rows")
class Store:
    def __init__(self):
        self.rows = {}
        settings["bonus"] = settings.get("bonus", 0) + 5

    @rayraft.command(key="user")
    def earn(self, user):
        credits[user] = settings["bonus"]
"""
FIXED_SCRIPT = """
credits = {}

@rayraft.by_key("rows")
class Store:
    def __init__(self):
        self.rows = {}

    @rayraft.command(merge=list)
    def copy_credits(self):
        self.rows.update(credits)
        credits.clear()
        return self.rows
"""


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("group")


def obstacle(shop: Deployment) -> str:
    with shop.on_node():
        survey = msgspec.msgpack.decode(ask(shop.machine, SURVEY_ATTRIBUTES), type=AttributeSurvey)
    return attribute_obstacle([survey], 2)


def test_global_that_a_command_has_changed_is_refused_until_it_is_moved_to_an_attribute(shop: Deployment) -> None:
    shop.run_script(SCRIPT)
    shop.start()
    assert obstacle(shop) == ""  # every shard runs the constructor
    with shop.on_node():
        run(shop.machine, "earn", "ann")
    assert "changed the global or class variable credits, which" in obstacle(shop)
    shop.run_script(FIXED_SCRIPT)
    shop.upgrade()
    with shop.on_node():
        assert run(shop.machine, "copy_credits") == {"ann": 5}
    assert obstacle(shop) == ""
