"""The record that describes a section. The help, the checks and the warnings about ignored options all use it."""

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.errors import BadConfiguration

type SectionFunction = Callable[[Plan, ProgressDisplay], Results]


@dataclass(frozen=True, slots=True)
class Section:
    """A measurement, with the options that it applies and what it needs in order to run."""

    measure: Callable[..., Any]  # it names the section, and its docstring's first line is the help
    reads: str  # the options that it reads, separated by spaces
    # The values of nodes, fsync or links, whatever the user gives. None means that it measures both settings.
    fixed: Mapping[str, Any] = field(default_factory=dict)
    overridden_by: Mapping[str, str] = field(default_factory=dict)  # option: the one that wins if both are set
    writers: Callable[[Plan], int] = lambda _: 1  # each needs its own record, as does each batch in flight
    records: Callable[[Plan], int] = lambda plan: plan.record_count
    is_local: bool = False  # it starts its own processes on this machine, whichever Ray cluster is chosen
    needs_linux: bool = False
    kills_nodes: bool = False  # on purpose, so a lost node or a new leader is no reason for a warning

    @property
    def key(self) -> str:
        return self.measure.__name__.replace("_", "-")

    @property
    def options(self) -> set[str]:
        """The options that take effect."""
        return {*self.reads.split()} - {*self.fixed}

    def check(self, plan: Plan) -> None:
        """Raise BadConfiguration if the section cannot run here, or would have more writers than records."""
        name = f"section {self.key}"
        if self.needs_linux and sys.platform != "linux":
            raise BadConfiguration(f"{name} needs Linux, not {sys.platform}: choose other sections")
        needed = max(self.writers(plan), plan.in_flight if "in_flight" in self.options else 1)
        if (available := self.records(plan)) < needed:
            raise BadConfiguration(f"{name}: {needed} writers need at least {needed} records, not {available}")

    def with_fixed_options(self, plan: Plan) -> Plan:
        settings = {name: value for name, value in self.fixed.items() if value is not None}
        nodes = settings.pop("nodes", plan.nodes)
        return replace(plan, nodes=nodes).with_settings(**settings)
