"""Deterministic simulation: run the real `Replica` on a simulated network, disk and clock, from one seed."""

from rayraft.lab.simulation.invariants import InvariantViolated
from rayraft.lab.simulation.run import Report, Simulation, SimulationFailed, simulate

__all__ = ["InvariantViolated", "Report", "Simulation", "SimulationFailed", "simulate"]
