"""The sections for the loads that Ray programs make: many callers, slow disks, arrays and growing objects.

Start with `workers.py`.
"""
