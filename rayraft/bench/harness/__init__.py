"""What the sections that compare systems have in common.

`runner.py` runs each `Scenario` on each system, and `table.py` turns the rounds into figures and ratios.
`group_loads.py` runs the loads on rayraft, as `peers/` does on the other systems.
"""
