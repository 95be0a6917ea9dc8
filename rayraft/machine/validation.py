"""A leader's check of the pickled calls in a request, before it logs them."""

from dataclasses import dataclass

from rayraft.machine.calls import view_if_large
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.yielding_reader import contains_bytes
from rayraft.machine.sharding.routes import MODIFY_COMMAND
from rayraft.machine.wire.requests import replace_request_commands, request_packet

MODIFY_NAME = MODIFY_COMMAND.encode()  # is in every request that calls it


@dataclass(slots=True, eq=False)
class RequestValidator:
    _machine: ObjectMachine
    upgrade_proposed: bool = False  # set by `reject_unloadable_calls`, and cleared by the leader that proposes it

    def reject_unloadable_calls(self, request: bytes) -> bytes:
        """Return the request to log. Calls that this node cannot unpickle become rejections, so all nodes agree.

        Only requests that contain `PICKLE_PREFIX` need this. It also sets ``upgrade_proposed`` if the request may hold
        a class upgrade, because later requests must wait to be checked against the new class. For a built-in class,
        `modify` counts as one, because its entry also needs the inputs of a user's code.
        """
        if not self.upgrade_proposed:
            self.upgrade_proposed = contains_bytes(request, UPGRADE_COMMAND.encode())
        if not (self.upgrade_proposed or self._machine.has_user_class):
            self.upgrade_proposed = contains_bytes(request, MODIFY_NAME)
        packet = request_packet(view_if_large(request))
        checked_packet = self._machine.reject_unloadable_calls(packet)
        if checked_packet is packet:  # nothing was rejected
            return request
        return replace_request_commands(request, checked_packet)
