"""Join the measurements of durable actors into one table."""

import importlib.util

from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.bench.sections.programs.durable import large_states
from rayraft.bench.sections.programs.durable.small_states import small_states


def durable(plan: Plan, stage: ProgressDisplay) -> Results:
    """Durable actors with small and large states, beside plain ones."""
    parts = [small_states(plan, stage)]
    if importlib.util.find_spec("numpy") is None:
        parts.append(Results("", [], ["large states were not measured: NumPy is not installed (pip install numpy)"]))
    else:
        with plan.start_group(stage) as store:
            parts += large_states.changed_blocks(plan, stage, store)
            parts += large_states.background_saves(plan, stage, store)
        parts.append(large_states.write_volume(plan, stage))
        parts.append(large_states.largest_save(plan, stage))
    rows = [row for part in parts for row in part.rows]
    notes = [*parts[0].notes, *(note for part in parts[1:] if not part.rows for note in part.notes)]
    rounds = {name: values for part in parts for name, values in part.details.get("rounds", {}).items()}
    is_intact = not any(part.is_broken for part in parts)
    return Results("A durable actor", rows, notes, details={"rounds": rounds}, intact=is_intact)
