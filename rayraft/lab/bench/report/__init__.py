"""Metrics and their targets, and how they are presented: tables, comparisons, plots, HTML and exports."""
