"""The table of rules in `spec/README.md` names only actions that the models have."""

import re

from tests.spec.tlc import SPEC


def test_spec_readme_names_only_existing_model_actions() -> None:
    table = (SPEC / "README.md").read_text("utf-8").split("| rule | in the model |", 1)[1].split("\n\n", 1)[0]
    actions = {name for row in table.splitlines()[2:] for name in re.findall(r"`(\w+)`", row.split("|")[2])}
    models = {path.stem: path.read_text("utf-8") for path in SPEC.glob("*.tla")}
    text = "\n".join(models.values())
    assert actions
    for action in actions - models.keys():
        assert re.search(rf"^{action}\b.*==", text, re.MULTILINE) or f"{action}," in text, action
