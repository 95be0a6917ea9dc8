# For type checkers: the stored source of the built-in classes imports this old name.
from rayraft.machine.hashing.digest import *  # noqa: F403
