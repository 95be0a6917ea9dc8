"""Every public callable declares one name for an option, and accepts its old name and a timedelta for a duration."""

import ast
import dataclasses
import inspect
import pickle
import re
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
import rayraft.testing
from rayraft.cli import app
from rayraft.client.results import Packet
from rayraft.client.transactions import TransactionView
from rayraft.coordination.held import OwnershipLostEvent
from rayraft.errors import BadCall, BadConfiguration
from rayraft.formats.api_names import CURRENT_ARGUMENT_NAMES
from rayraft.gateway.handles import RemoteCluster
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.sharding.handle import AllShardsResult, MergedResult, ShardedHandle
from rayraft.testing.group import LocalCluster
from rayraft.util.parameters import BadDuration, Duration, normalize_arguments
from rayraft.workflows.engine.results import RecordedResult, StepResult
from rayraft.workflows.steps import StepFunction
from tests.releases.interface import INTERNAL

MINUTE = timedelta(minutes=1)
# Users get instances of these classes from the public API, but never construct them.
RETURNED_CLASSES = (
    *(ShardedCluster, RemoteCluster, LocalCluster, ShardedHandle, MergedResult, AllShardsResult),
    *(StepFunction, StepResult, RecordedResult, TransactionView, OwnershipLostEvent),
)
INTERNAL_CONSTRUCTORS = {
    "Batch",
    "Handle",
    "Held",
    "Job",
    "JobBatch",
    "Part",
    "Result",
    *(c.__name__ for c in RETURNED_CLASSES),
}
INTERNAL_METHODS = {"catch_up", "give_back_brought"}
SETTINGS = (rayraft.Settings, rayraft.ClientConfig, rayraft.Archive)
# Only the primitives call a Coordinator, and the client converts the ttl for a KeyValue.
BUILT_IN_CLASSES = (rayraft.Coordinator, rayraft.KeyValue, rayraft.DiskKeyValue)
NOT_DURATIONS = {"at", "backoff_rate", "max_clock_drift", "minutes", "hours", "days"}
# These do without `normalize_arguments`. tests/testing/test_durations.py calls each of them with a timedelta.
SELF_NORMALIZING = {
    *("Result.result", "TransactionView.put", "after", "sleep"),
    *("Lock.__init__", "Semaphore.__init__", "Election.__init__", "Queue.__init__", "Progress.__init__"),
    *("Flow.start", "Flows.forget", "Flows.set_retention", "Sandbox.advance"),
}
SECONDS_ONLY = {"after"}  # it runs inside logged commands, whose outcome must not change


def public_callables() -> Iterator[tuple[str, Any]]:
    named = {name: getattr(package, name) for package in (rayraft, rayraft.testing) for name in package.__all__}
    for name, item in (named | {cls.__name__: cls for cls in RETURNED_CLASSES}).items():
        if not inspect.isclass(item):
            yield name, item
        elif item not in BUILT_IN_CLASSES:
            has_constructor = name not in INTERNAL_CONSTRUCTORS and not dataclasses.is_dataclass(item)
            for member in sorted({*dir(item)} - INTERNAL.get(name, set()) - INTERNAL_METHODS):
                if not member.startswith("_") or (member == "__init__" and has_constructor):
                    yield f"{name}.{member}", inspect.getattr_static(item, member)


def wrappers(item: Any) -> Iterator[Any]:
    """Yield a callable and everything that it wraps, outermost first."""
    while item is not None:
        if inspect.isfunction(item):
            yield item
        item = getattr(item, "__wrapped__", None)


def parameters_of(item: Any) -> dict[str, inspect.Parameter]:
    functions = [*wrappers(item)]
    return dict(inspect.signature(functions[-1], annotation_format=Format.STRING).parameters) if functions else {}


def is_duration(name: str, annotation: object) -> bool:
    """Any parameter that takes a float counts, unless it is listed in `NOT_DURATIONS`."""
    is_number = re.search(r"(^| )(float|timedelta|Duration)( |$)", str(annotation))
    return name not in NOT_DURATIONS and bool(is_number or re.search(r"timeout|ttl|delay|seconds$|_s$", name))


def is_normalized(item: Any) -> bool:
    return any(each.__code__ is normalize_arguments(example).__code__ for each in wrappers(item))


def spelling_problems(name: str, item: Any) -> Iterator[str]:
    parameters = parameters_of(item)
    for old, current in CURRENT_ARGUMENT_NAMES.items():
        if old in parameters:
            yield f"{name} declares {old}"
        if current in parameters and name != "Result.result" and not is_normalized(item):
            yield f"{name} rejects {old}"


def duration_problems(name: str, item: Any) -> Iterator[str]:
    for parameter in parameters_of(item).values():
        if is_duration(parameter.name, parameter.annotation) and name not in SECONDS_ONLY:
            if "Duration" not in str(parameter.annotation):
                yield f"{name}: {parameter.name} is not a Duration"
            elif name not in SELF_NORMALIZING and not is_normalized(item):
                yield f"{name}: {parameter.name} is not converted to seconds"


def syntax_tree(item: Any) -> ast.Module:
    return ast.parse(textwrap.dedent(inspect.getsource(item)))


def example(block: bool = True, timeout: Duration | None = None, **rest: Any) -> Any:
    """Return the arguments."""
    return timeout, rest


# --- the whole public API ---------------------------------------------------------------------------------------------


def test_every_public_callable_declares_only_the_current_name_of_an_option_and_accepts_the_old_one() -> None:
    assert not [problem for each in public_callables() for problem in spelling_problems(*each)]


def test_every_public_duration_is_converted_to_seconds() -> None:
    assert not [problem for each in public_callables() for problem in duration_problems(*each)]


@pytest.mark.parametrize("wrong", [float("nan"), "5", [5]])
def test_every_normalized_duration_is_validated_before_the_function_runs(wrong: Any) -> None:
    code, checked = normalize_arguments(example).__code__, 0
    for _, item in public_callables():
        for function in (each for each in wrappers(item) if each.__code__ is code):
            for parameter in parameters_of(item).values():
                if is_duration(parameter.name, parameter.annotation):
                    with pytest.raises(BadDuration, match="must be a number of seconds or a timedelta, not"):
                        function(**{parameter.name: wrong})
                    checked += 1
    assert checked > 60


@pytest.mark.parametrize("wrong", [float("nan"), "5", [5]])
def test_every_other_duration_is_validated(wrong: Any) -> None:
    pending = Packet().add(b"call", 1)
    with rayraft.testing.Sandbox() as sandbox:
        group: Any = sandbox.start(rayraft.Coordinator)
        calls: dict[str, Callable[[], Any]] = {
            "Result.result": lambda: pending.result(wrong),
            "TransactionView.put": lambda: TransactionView(group).put("key", 1, ttl=wrong),
            "sleep": lambda: rayraft.sleep(wrong),
            "Progress.__init__": lambda: rayraft.Progress(group, "name", 1, ttl=wrong),
            "Flow.start": lambda: rayraft.Flow(group, "name", example).start(wrong),
            "Flows.forget": lambda: rayraft.Flows(group).forget(older_than=wrong),
            "Flows.set_retention": lambda: rayraft.Flows(group).set_retention(wrong),
            "Sandbox.advance": lambda: sandbox.advance(wrong),
        }
        for name in ("Lock", "Semaphore", "Election", "Queue"):
            calls[f"{name}.__init__"] = partial(getattr(rayraft, name), group, "name", ttl=wrong)
        assert SELF_NORMALIZING - calls.keys() == SECONDS_ONLY
        for call in calls.values():
            with pytest.raises(BadDuration):
                call()
    for cls in SETTINGS:
        required: Any = {"url": "s3://bucket/prefix"} if cls is rayraft.Archive else {}
        for name in (each.name for each in dataclasses.fields(cls) if is_duration(each.name, each.type)):
            with pytest.raises(BadConfiguration, match=name):
                cls(**required, **{name: wrong})


@pytest.mark.parametrize("value", [0, -1, True, None, float("inf"), Fraction(1, 2), Decimal(2)])
def test_validation_passes_any_other_number_on_unchanged(value: Any) -> None:
    assert normalize_arguments(example)(timeout=value)[0] is value


@pytest.mark.long
@pytest.mark.parametrize("line", ["get kv key --timeout", "scale kv 3 --timeout", "put kv key value --ttl"])
def test_command_line_rejects_nan_as_a_usage_error(line: str) -> None:
    result = CliRunner().invoke(app, [*line.split(), "nan"])
    assert (result.exit_code, f"{line.split()[-1]} must be a number, not nan" in result.output) == (2, True)


def test_public_api_scan_finds_functions_methods_and_async_methods() -> None:
    found = {name: parameters_of(item) for name, item in public_callables()}
    for name in ("start", "receive", "Cluster.status", "Lock.acquire", "Flow.result", "Sandbox.connect"):
        assert "timeout" in found[name]
    assert found.keys() >= SELF_NORMALIZING | SECONDS_ONLY


def test_signature_checks_report_an_old_name_and_a_duration_not_converted_to_seconds() -> None:
    def old_style(timeout_s: float = 1, grace: float = 1) -> None: ...

    assert [*spelling_problems("f", old_style)] == ["f declares timeout_s"]
    assert [*duration_problems("f", old_style)] == ["f: timeout_s is not a Duration", "f: grace is not a Duration"]
    assert [*spelling_problems("f", example)] == ["f rejects timeout_s"]
    assert "f: timeout is not converted to seconds" in duration_problems("f", example)


@pytest.mark.parametrize("name", ["start", "connect", "restore", "step", "receive", "wait_first"])
def test_public_functions_with_normalized_arguments_are_pickled_by_reference(name: str) -> None:
    assert pickle.loads(pickle.dumps(getattr(rayraft, name))) is getattr(rayraft, name)


# --- settings ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cls", "name"),
    [(cls, each.name) for cls in SETTINGS for each in dataclasses.fields(cls) if is_duration(each.name, each.type)],
)
def test_a_setting_given_as_a_timedelta_is_stored_as_a_float(cls: Any, name: str) -> None:
    required = {"url": "s3://bucket/prefix"} if cls is rayraft.Archive else {}
    duration = timedelta(days=1.5) if name == "retention_days" else timedelta(seconds=1.5)
    assert pickle.dumps(cls(**required, **{name: duration})) == pickle.dumps(cls(**required, **{name: 1.5}))


def test_a_timedelta_is_rejected_for_a_setting_that_is_not_a_duration() -> None:
    with pytest.raises(BadConfiguration, match="max_open_calls must be a non-negative number"):
        rayraft.ClientConfig(max_open_calls=MINUTE)  # type: ignore[arg-type]


@pytest.mark.parametrize("cls", SETTINGS)
def test_init_signature_declared_for_type_checkers_matches_the_dataclass_fields(cls: Any) -> None:
    [constructor] = [node for node in ast.walk(syntax_tree(cls)) if getattr(node, "name", "") == "__init__"]
    parameters = constructor.args.args[1:] + constructor.args.kwonlyargs
    declared = [(each.arg, ast.unparse(each.annotation)) for each in parameters]
    annotations = get_annotations(cls, format=Format.STRING)
    only_stored = "channels"  # keeps its position in pickles, but is no setting
    fields = [(each.name, annotations[each.name]) for each in dataclasses.fields(cls) if each.name != only_stored]
    assert [(name, text.replace("float | timedelta", "Duration")) for name, text in declared] == [
        (name, text.replace("float", "Duration") if is_duration(name, text) else text) for name, text in fields
    ]


# --- the decorator ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("value", [60.0, MINUTE])
def test_timeout_is_converted_to_seconds_whether_passed_by_position_name_or_alias(value: Duration) -> None:
    function = normalize_arguments(example)
    assert function(True, value) == function(timeout=value) == function(timeout_s=value) == (60.0, {})


def test_passing_both_timeout_and_timeout_s_raises_bad_call() -> None:
    function = normalize_arguments(example)
    for call in (lambda: function(True, 1, timeout_s=1), lambda: function(timeout=0, timeout_s=0)):
        with pytest.raises(BadCall, match="timeout and timeout_s are two names for the same option"):
            call()


def test_passing_both_timeout_and_timeout_s_is_allowed_if_one_is_none() -> None:
    function = normalize_arguments(example)
    assert function(True, None, timeout_s=0) == function(timeout=0, timeout_s=None) == (0, {})


def test_normalize_arguments_passes_undeclared_keyword_arguments_through_unchanged() -> None:
    assert normalize_arguments(example)(ttl=MINUTE, in_parts=True) == (None, {"ttl": MINUTE, "in_parts": True})


def test_normalize_arguments_decorator_keeps_the_signature_and_docstring() -> None:
    function: Callable[..., Any] = normalize_arguments(example)
    assert (inspect.signature(function), function.__doc__) == (inspect.signature(example), example.__doc__)
