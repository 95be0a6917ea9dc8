"""Eight kinds of stateful Ray actor, ported to rayraft. Three of the classes are in `examples/`.

`originals.py` has the actors before the port, and `callers.py` the code that calls either version. Several classes
share a group (`hosts.py`), so their methods and attributes need distinct names.
"""
