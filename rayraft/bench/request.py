"""Parse the options of a benchmark run. The command line and `rayraft.benchmark` both come through here."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from rayraft.bench.emulated import check_placement
from rayraft.bench.harness.section import SectionFunction
from rayraft.bench.load.ycsb_config import configure_workloads
from rayraft.bench.outputs import OUTPUT_OPTIONS, Outputs, expand_path
from rayraft.bench.plan import PLAN_FIELDS_BY_OPTION, Plan, unknown_option_error
from rayraft.bench.quick import QUICK_SECTIONS, SIZES_PER_KEY, quick_options, quick_plan
from rayraft.bench.scratch import unwritable_error, why_unwritable
from rayraft.bench.sections.index import SECTIONS, USER_METHODS
from rayraft.bench.sections.user_methods import method_section
from rayraft.bench.selection import check_plan, check_sections, default_sections, ignored_option_warnings
from rayraft.errors import BadConfiguration
from rayraft.lab.local_ray import starts_ray
from rayraft.ray.session import is_connected

PLAN_OPTIONS: Final = (*PLAN_FIELDS_BY_OPTION, "data_dir", "keep", "fsync", "links")
RUN_OPTIONS: Final = ("only", "memory", "repeats", "address", "machines", "cores", "arguments", *OUTPUT_OPTIONS)
SWITCHES: Final = ("keep", "fsync", "links", "memory")
QUICK_KEYS_SECTIONS: Final = ("snapshots", "recovery", "memory", "reshard")  # the sections that `--keys` sizes


@dataclass(frozen=True, slots=True)
class Request:
    """A validated request for a benchmark run."""

    plan: Plan
    sections: dict[str, SectionFunction]
    repeats: int
    outputs: Outputs
    address: str | None
    machines: int | None
    cores: float

    @property
    def starts_groups(self) -> bool:
        """False if only the user's methods are selected. Their handle has its own connection, perhaps to a gateway."""
        return any(SECTIONS.get(name) is run for name, run in self.sections.items())


def parse_request(
    what: Sequence[Any], options: Mapping[str, Any], spell: Callable[[str], str] = str, *, quick: bool = False
) -> Request:
    """Validate a run before anything starts. Raises BadConfiguration.

    ``what`` holds section names and methods of a handle. ``options`` holds only what the user set, and None counts as
    not set. ``spell`` returns an option's name as the user writes it.
    """
    known = (*PLAN_OPTIONS, *RUN_OPTIONS, *["keys"] * quick)
    if unknown := [name for name in options if name not in known]:
        raise unknown_option_error(unknown, known)
    given = {name: value for name, value in options.items() if value is not None}
    for name in SWITCHES:
        if given.get(name) and str(given[name]).lower() in ("false", "no", "off", "0"):  # it would count as true
            raise BadConfiguration(f"{name} must be True or False, not {given[name]!r}")
    if given.get("data_dir"):
        expand_path("data_dir", given["data_dir"])
    chosen = {name: value for name, value in given.items() if name in PLAN_OPTIONS}
    plan = Plan.from_options(defaults=quick_options(given.get("keys")) if quick else {}, **chosen)

    selected: list[Any] = [*what, *_section_names(given["only"])] if "only" in given else [*what]
    selected = selected or [*(QUICK_SECTIONS if quick else default_sections(plan, given))]
    sections = _resolve([*selected, *["memory"] * bool(given.get("memory"))], given.get("arguments", ()))
    keys = {name: name if SECTIONS.get(name) is run else USER_METHODS for name, run in sections.items()}
    if quick:
        plan = quick_plan(plan, keys.values())
    if "ycsb" in keys.values():
        plan = replace(plan, workload_configs=tuple(configure_workloads(plan.workloads, plan.properties)))
    check_plan(plan, [key for key in keys.values() if key != USER_METHODS], USER_METHODS in keys.values())

    repeats, cores = given.get("repeats", 1), given.get("cores", 0.0)
    if not isinstance(repeats, int) or repeats < 1:
        raise BadConfiguration(f"repeats must be 1 or more, not {repeats!r}")
    if not (isinstance(cores, (int, float)) and 0 <= cores < math.inf):
        raise BadConfiguration(f"cores must be a number, 0 or more, not {cores!r}")
    outputs = Outputs.from_options(given)
    outputs.check()
    address, machines = given.get("address"), given.get("machines")
    if not isinstance(address, str | None):
        raise BadConfiguration(f"address must be a string, such as 'HEAD:6379', not {address!r}")
    check_placement(plan, machines, address)
    data_dir = plan.disks.data_dir
    if data_dir and machines is None and starts_ray(address) and (reason := why_unwritable(data_dir)):
        raise unwritable_error(data_dir, reason)  # no other machine could have it
    if machines is not None and USER_METHODS in keys.values():
        raise BadConfiguration("machines starts a new Ray cluster, which cannot reach your object: remove machines")

    warnings = [*ignored_option_warnings(plan, given, keys, spell), *outputs.warnings(spell)]
    if cores and machines is None:
        warnings.append(f"{spell('cores')} is ignored: it limits emulated machines, so set {spell('machines')} too.")
    if plan.disks.keep and machines is not None and plan.disks.data_dir is None:
        warnings.append(f"{spell('keep')} is ignored: emulated disks are deleted, so set {spell('data_dir')} too.")
    if address not in (None, "auto") and is_connected():
        warnings.append(
            f"{spell('address')} is ignored: the benchmark uses the Ray cluster that this process is connected to. "
            f"If {address} is another one, call ray.shutdown() first."
        )
    if "arguments" in given:
        warnings += _unused_arguments(given["arguments"], [each._name for each in selected if _is_method(each)])
    if "keys" in given and keys.keys().isdisjoint(QUICK_KEYS_SECTIONS):
        warnings.append(f"{spell('keys')} is ignored: it applies to {', '.join(QUICK_KEYS_SECTIONS)}.")
    elif "keys" in given:
        sizes = [name for name in SIZES_PER_KEY if name in given]
        warnings += [f"{spell(name)} overrides the size that {spell('keys')} implies." for name in sizes]
    plan = replace(plan, option_warnings=tuple(warnings))
    return Request(plan, sections, repeats, outputs, address, machines, cores)


def _section_names(only: Any) -> list[str]:
    """Return the names in a comma-separated string or in a list."""
    if isinstance(only, str):
        only = only.split(",")
    parts = [*only] if isinstance(only, Iterable) else [only]
    if not parts or not all(isinstance(part, str) for part in parts):
        raise BadConfiguration(f"only must list section names, such as 'sequential,peers', not {only!r}")
    return [part.strip() for part in parts]


def _is_method(candidate: object) -> bool:
    return hasattr(candidate, "remote") and hasattr(candidate, "_name")


def _resolve(selected: Sequence[Any], arguments: Any) -> dict[str, SectionFunction]:
    """Return the function of each section and method, by the key of its results."""
    built_in = {each: check_sections(_section_names(each)) for each in selected if isinstance(each, str)}
    reserved = {name for names in built_in.values() for name in names}
    sections: dict[str, SectionFunction] = {}
    for each in selected:
        if isinstance(each, str):
            sections |= {name: SECTIONS[name] for name in built_in[each]}
        elif _is_method(each):
            name = each._name
            if name in sections or name in reserved:
                name = f"{name} {len(sections) + 1}"
            own_arguments = arguments.get(each._name, ()) if isinstance(arguments, dict) else arguments
            sections[name] = method_section(each, own_arguments)
        else:
            raise BadConfiguration(
                "benchmark takes section names, such as 'peers', and methods of a handle, such as bank.deposit, not "
                f"{each!r}"
            )
    return sections


def _unused_arguments(arguments: Any, methods: Sequence[str]) -> list[str]:
    if not methods:
        return ["arguments is ignored: it applies to the methods of your own object, and none is selected."]
    unused = [name for name in arguments if name not in methods] if isinstance(arguments, dict) else []
    return [f"arguments[{name!r}] is ignored: the selected methods are {', '.join(methods)}." for name in unused]
