"""Old module names, which stored pickles and other versions of rayraft still refer to.

Start with `rayraft.ray.process.hosting`, which has the code.
"""
