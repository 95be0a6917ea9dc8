"""Give up the locks and jobs of a process whose exit a group cannot detect."""

from collections.abc import Callable

from rayraft.client.client import wait_for_pending_commands
from rayraft.client.handle import Handle
from rayraft.client.process.process_exit import ExitStage, call_at_exit
from rayraft.client.started import finish_withdrawals
from rayraft.util.hooks import holding_releasers


def release_all_holdings(applies_to: Callable[[Handle], bool] = lambda coordinator: True) -> None:
    """Leave every wait queue and release every holding."""
    finish_withdrawals()
    for release in holding_releasers:
        release(applies_to)


def release_holdings_at_exit() -> None:
    """Call this in a process outside the cluster, where no machine can confirm that it has exited."""

    def release(event: str) -> None:
        release_all_holdings()
        wait_for_pending_commands(event)

    call_at_exit(ExitStage.RELEASE_HOLDINGS, release)
