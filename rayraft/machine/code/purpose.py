"""Why a node loads a pickle. See `rayraft.machine.code.canonical`."""

from enum import Enum, auto


class Purpose(Enum):
    """What a pickle is loaded for, which determines its effect on the canonical classes."""

    QUERY = auto()  # none; also for validation and routing
    COMMAND = auto()  # it adds its new classes and updates the others
    LEGACY_COMMAND = auto()  # logged before `CLASS_RULES`; it only adds its new classes
    STATE = auto()  # its classes replace the existing ones, as its objects do
