"""A leader's check of the pickled calls in a request, before it logs them."""

from dataclasses import dataclass

from rayraft.machine.calls import LARGE_CALL_BYTES, PICKLE_PREFIX, heads_of_large_calls, view_if_large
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

        A small request needs this only if it contains `PICKLE_PREFIX`. It also sets ``upgrade_proposed`` if the request
        may hold a class upgrade, because later requests must wait to be checked against the new class. For a built-in
        class, `modify` counts as one, because its entry also needs the inputs of a user's code.
        """
        packet = request_packet(view_if_large(request))
        names = request  # where to search for those of methods
        if len(request) > LARGE_CALL_BYTES:
            if heads := heads_of_large_calls(packet):  # their arguments would take long to search
                names = heads
            elif not contains_bytes(request, PICKLE_PREFIX):
                return request
        if not self.upgrade_proposed:
            self.upgrade_proposed = contains_bytes(names, UPGRADE_COMMAND.encode())
        if not (self.upgrade_proposed or self._machine.has_user_class):
            self.upgrade_proposed = contains_bytes(names, MODIFY_NAME)
        checked_packet = self._machine.reject_unloadable_calls(packet)
        if checked_packet is packet:  # nothing was rejected
            return request
        return replace_request_commands(request, checked_packet)
