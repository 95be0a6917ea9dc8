"""Deterministic simulation: run the real `Replica` on a simulated network, disk and clock, from one seed.

Start at `run.Simulation`. `plan` and `features` draw a run's settings, a `World` is one launch of a group, and
`invariants` and `oracle` check it. `campaign` runs many seeds.
"""

from rayraft.lab.simulation.invariants import InvariantViolated
from rayraft.lab.simulation.plan import Feature
from rayraft.lab.simulation.run import Report, Simulation, SimulationFailed, simulate

__all__ = ["Feature", "InvariantViolated", "Report", "Simulation", "SimulationFailed", "simulate"]
