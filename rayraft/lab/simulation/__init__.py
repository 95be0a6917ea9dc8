"""Deterministic simulation: run the real `Replica` on a simulated network, disk and clock, from one seed.

Start with `run.py`. `plan.py` and `features.py` draw a run's settings, `world.py` is one launch of a group, and
`checks/invariants.py` and `checks/oracle.py` check it. `campaign.py` runs many seeds.
"""

from rayraft.lab.simulation.checks.invariants import InvariantViolated
from rayraft.lab.simulation.plan import Feature
from rayraft.lab.simulation.run import Report, Simulation, SimulationFailed, simulate

__all__ = ["Feature", "InvariantViolated", "Report", "Simulation", "SimulationFailed", "simulate"]
