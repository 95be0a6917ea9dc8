# For type checkers: the stored source of the built-in classes imports this old name.
from rayraft.machine.api.context import *  # noqa: F403
