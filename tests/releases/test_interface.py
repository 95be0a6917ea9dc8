"""Programs written for the last release go on working, apart from the deliberate removals that are listed here."""

import copy
import inspect
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import pytest

from rayraft.formats.api_names import CURRENT_ARGUMENT_NAMES
from tests.releases.calls import HERE, without_words
from tests.releases.interface import FILE, INTERNAL, describe

Interface = dict[str, Any]
# The changelog gives the replacement of each. Empty this list when a release replaces the stored interface.
REMOVED: list[str] = []


def last_release() -> Interface:
    [file] = HERE.glob(f"*/{FILE}")
    found: Interface = json.loads(file.read_text())
    return found


@pytest.fixture(scope="module")
def today() -> Interface:
    found: Interface = json.loads(json.dumps(describe()))
    return found


def test_public_api_differs_from_the_last_release_only_by_the_listed_removals(today: Interface) -> None:
    found = sorted(differences(last_release(), today))
    assert found == sorted(REMOVED), "a break needs an upgrade step in the changelog (docs/operations/upgrades.md)"


# --- what breaks a program --------------------------------------------------------------------------------------------


def differences(old: Interface, new: Interface) -> Iterator[str]:
    """Return what a program may have used that is gone or has changed. New things do not count."""
    for name, call in old["functions"].items():
        yield from call_differences(f"rayraft.{name}", call, new["functions"].get(name))
    for name, cls in old["classes"].items():
        if name not in new["classes"]:
            yield f"rayraft.{name} is gone"
            continue
        yield from class_differences(f"rayraft.{name}", cls, new["classes"][name])
    for section in ("returned", "values"):
        for name, members in old[section].items():
            yield from gone(name, members, new[section][name])
    for name, command in old["commands"].items():
        if name not in new["commands"]:
            yield f"the command `{name}` is gone"
            continue
        yield from command_differences(name, command, new["commands"][name])
    for call, outcome in old["KeyValue"].items():
        if without_words(outcome) != without_words(new["KeyValue"].get(call, "")):
            yield f"KeyValue: {call} gives {new['KeyValue'].get(call)}, and gave {outcome}"


def gone(what: str, old: Iterable[str], new: Iterable[str]) -> Iterator[str]:
    return (f"{what}.{name} is gone" for name in old if name not in new)


def class_differences(what: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for base in old.get("bases", ()):
        if base not in new.get("bases", ()):
            yield f"{what} is no {base} any longer: `except {base}` misses it"
    yield from gone(what, old.get("attributes", ()), [*new.get("attributes", ()), *new.get("methods", ())])
    if "call" in old:
        yield from call_differences(what, old["call"], new.get("call", "()"))
    for name, call in old.get("methods", {}).items():
        yield from call_differences(f"{what}.{name}", call, new.get("methods", {}).get(name))


def parameters(call: str) -> tuple[dict[str, inspect.Parameter], list[str]]:
    """Return the parameters of a call as Python writes it, and those that need no name, in order.

    Both use current names. tests/util/test_parameters.py checks that every function accepts the old ones too.
    """
    scope: dict[str, Any] = {}
    exec(f"def call{call}: ...", scope)
    found: dict[str, inspect.Parameter] = {}
    for name, parameter in inspect.signature(scope["call"]).parameters.items():
        found.setdefault(CURRENT_ARGUMENT_NAMES.get(name, name), parameter)
    return found, [name for name, each in found.items() if each.kind is each.POSITIONAL_OR_KEYWORD]


def call_differences(what: str, old_call: str, new_call: str | None) -> Iterator[str]:
    if new_call is None:
        yield f"{what} is gone"
        return
    (old, old_places), (new, new_places) = parameters(old_call), parameters(new_call)
    for name, was in old.items():
        if name in INTERNAL.get(what.removeprefix("rayraft."), ()):
            continue
        if name not in new:
            yield f"{what}() does not take {name} any longer"
        elif was.default not in (was.empty, new[name].default):
            yield f"{what}(): the default of {name} is {new[name].default!r}, and was {was.default!r}"
    if new_places[: len(old_places)] != old_places:
        yield f"{what}() takes ({', '.join(new_places)}) without names, and took ({', '.join(old_places)})"
    for name, now in new.items():
        if name not in old and now.default is now.empty and now.kind not in (now.VAR_POSITIONAL, now.VAR_KEYWORD):
            yield f"{what}() needs {name}, which nobody gave it"


def command_differences(what: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    if list(old["arguments"]) != list(new["arguments"])[: len(old["arguments"])]:
        yield f"`{what}` has the arguments {list(new['arguments'])}, and had {list(old['arguments'])}"
    for kind in ("arguments", "options"):
        for name, now in new[kind].items():
            was = old[kind].get(name, "optional")
            if now == "required" != was:
                yield f"`{what}` needs {name}, which nobody gave it"
    for name, was in old["options"].items():
        now = new["options"].get(name)
        if now is None:
            yield f"`{what} {name}` is gone"
        elif was not in ("required", now) and not set(was.split(",")) < set(now.split(",")):  # a list may grow
            yield f"`{what} {name}`: the default is {now}, and was {was}"


# --- that the test finds it -------------------------------------------------------------------------------------------

Change = Callable[[Interface], Any]
BREAKS: list[tuple[Change, str]] = [
    (lambda new: new["functions"].pop("connect"), "rayraft.connect is gone"),
    (lambda new: new["classes"].pop("LostDisk"), "rayraft.LostDisk is gone"),
    (lambda new: change(new["functions"], "start", "nodes=3", "nodes=5"), "default of nodes is 5, and was 3"),
    (lambda new: change(new["functions"], "start", "witnesses=0, ", ""), "does not take witnesses any longer"),
    (lambda new: change(new["functions"], "start", "machine, *", "machine, *, where"), "needs where"),
    (
        lambda new: change(new["functions"], "connect", "name, machine=None, *", "*, name, machine=None"),
        "connect() takes () without names",
    ),
    (lambda new: new["classes"]["BadCall"]["bases"].remove("TypeError"), "`except TypeError` misses it"),
    (lambda new: new["classes"]["Cluster"]["methods"].pop("scale"), "rayraft.Cluster.scale is gone"),
    (lambda new: new["classes"]["CommandTimeout"]["attributes"].clear(), "CommandTimeout.outcome_known is gone"),
    (lambda new: new["returned"]["NodeReport"].remove("pid"), "NodeReport.pid is gone"),
    (lambda new: new["commands"].pop("rayraft status"), "the command `rayraft status` is gone"),
    (lambda new: new["commands"]["rayraft list"]["options"].pop("--json"), "`rayraft list --json` is gone"),
    (lambda new: new["commands"]["rayraft restore"]["options"].update({"--nodes": "5"}), "default is 5, and was 3"),
    (lambda new: new["commands"]["rayraft list"]["arguments"].update({"name": "required"}), "needs name"),
    (lambda new: new["KeyValue"].update({"('count',)": "'4'"}), "gives '4', and gave 4"),
]


def change(calls: dict[str, str], name: str, old: str, new: str) -> None:
    assert old in calls[name]
    calls[name] = calls[name].replace(old, new)


@pytest.mark.parametrize(("breaks", "message"), BREAKS, ids=[message for _, message in BREAKS])
def test_api_comparison_reports_each_breaking_change(breaks: Change, message: str) -> None:
    old = last_release()
    new = copy.deepcopy(old)
    breaks(new)
    [found] = differences(old, new)
    assert message in found


def test_api_comparison_accepts_additions() -> None:
    old = last_release()
    new = copy.deepcopy(old)
    change(new["functions"], "start", "nodes=3", "nodes=3, region=None")
    change(new["functions"], "connect", "(name", "(name='kv'")
    new["classes"]["Result"]["methods"]["cancel"] = "()"
    new["commands"]["rayraft list"]["options"]["--all"] = "flag"
    new["commands"]["rayraft status"]["arguments"]["name"] = "optional"
    new["commands"]["rayraft bench"]["options"]["--only"] += ",another"
    assert not list(differences(old, new))
