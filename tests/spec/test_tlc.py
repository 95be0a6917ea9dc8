"""The script that checks the TLA+ models works, and its checks fit the models. `make spec` runs them all."""

import re

import pytest

from tests.spec import tlc
from tests.spec.tlc import CHECKS, SPEC, Check

MODELS = "\n".join(path.read_text("utf-8") for path in SPEC.glob("*.tla"))


def test_every_configuration_and_every_planted_bug_has_a_check() -> None:
    assert {check.config for check in CHECKS if check.states} == {path.stem for path in SPEC.glob("*.cfg")}
    assert {check.bug for check in CHECKS if check.bug} == set(re.findall(r'Bug = "(\w+)"', MODELS))


def test_checks_name_only_existing_constants_and_invariants() -> None:
    for check in CHECKS:
        for invariant in check.config_text().partition("\nINVARIANTS ")[2].split():
            assert re.search(rf"^{invariant} ==", MODELS, re.MULTILINE), check.name


def test_unknown_check_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert tlc.main(["NoSuchRule"]) == 2
    assert "NoSuchRule" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.skipif(bool(tlc.missing_tool()), reason=tlc.missing_tool())
def test_script_fails_if_tlc_does_not_find_what_a_check_expects(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    one_term = {"MaxTerm": "1"}
    checks = [
        Check("leases", states=316, constants=one_term),
        Check("witness", violates="WitnessNeverLeads", bug="WitnessCampaigns"),
        Check("leases", violates="ElectionSafety", constants=one_term),
    ]
    monkeypatch.setattr(tlc, "CHECKS", checks)
    assert tlc.main([]) == 1
    assert sorted(re.findall(r"(?m)^(ok|FAILED) +(.*?):", capsys.readouterr().out)) == [
        ("FAILED", "leases ElectionSafety"),
        ("ok", "leases"),
        ("ok", "witness WitnessCampaigns WitnessNeverLeads"),
    ]
