"""Metrics and their targets, and how they are presented: tables, comparisons, plots, HTML and exports.

Start with `metrics.py`. A section's metrics form the rows of `results.py`, and `report.py` collects all sections.
"""
