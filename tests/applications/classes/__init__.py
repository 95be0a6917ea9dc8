"""Classes as Ray's users write them, one per module.

Each module also has its client code: ``write(app, step)`` sends commands and ``read(app)`` sends queries. Both return
JSON values, and take a handle or a plain instance. Floats are compared exactly, so avoid NumPy's BLAS routines, whose
rounding depends on the release.

To add a class, write its module, name the class after it, and list it in `APPLICATIONS` in `test_events.py`.
"""
