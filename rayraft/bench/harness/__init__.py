"""What the sections have in common.

`section.py` describes a section. To compare systems, `runner.py` runs each `Scenario` on each of them, and `table.py`
turns the rounds into figures and ratios. `group_loads.py` runs the loads on rayraft, as `peers/` does on the others.
"""
