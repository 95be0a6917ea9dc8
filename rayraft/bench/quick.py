"""The preset of `rayraft bench quick`: many sections, at small sizes."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from rayraft.bench.plan import Plan, SharedGroup

# Ordered so that as many as possible share a group. Together they take about six minutes on two cores.
QUICK_SECTIONS: Final = (
    "sequential",
    "pipelined",
    "threads",
    "coroutines",
    "peers",
    "group-size",
    "reads",
    "value-size",
    "snapshots",
    "recovery",
    "memory",
    "coordination",
    "workflows",
    "tls",
    "gateway",
    "imports",
)
QUICK_KEYS: Final = 50_000
SIZES_PER_KEY = {"snapshot_keys": 1, "recovery_commands": 4, "memory_commands": 2}


def quick_options(keys: int | None = None) -> dict[str, int]:
    """Return the options whose defaults are smaller in `rayraft bench quick`."""
    sizes = {name: factor * (keys or QUICK_KEYS) for name, factor in SIZES_PER_KEY.items()}
    return {"seconds": 2, "records": 16_000, "commands": 600, **sizes}


def quick_plan(plan: Plan, sections: Iterable[str] = ()) -> Plan:
    """Return ``plan`` with a shared group and fewer variants of each measurement, except those that the user set."""
    needs_callers = "caller_processes" in plan.given or not {"workers", "steady-state"}.isdisjoint(sections)
    return replace(
        plan,
        value_sizes=plan.value_sizes if "value_sizes" in plan.given else (1 << 20,),
        group_sizes=plan.group_sizes if "group_sizes" in plan.given or plan.node_counts else (3, 5, 7),
        group_pipes=False,
        read_kinds=("linearizable", "lease"),
        recovery_parts=(0.02, 1.0),
        snapshots=1,
        turns=1,
        caller_processes=plan.caller_processes if needs_callers else 0,
        shared=SharedGroup(),
    )
