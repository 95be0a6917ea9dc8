"""When a waiting workflow may give up its worker."""

import math
from unittest.mock import Mock

from rayraft.workflows.engine.activity import ActiveBranches
from rayraft.workflows.engine.suspension import Suspender, Suspension


def test_run_that_awaits_a_message_is_not_suspended_while_it_holds_an_unread_one() -> None:
    run = Mock(branches=ActiveBranches(Mock()), history=Mock(entries={}), recorder=Mock(operations={}))
    run.holdings.needs_process = False
    suspender = Suspender(run)
    suspender.waits["receive"] = Suspension(None, awaits_message=True)
    run.inbox.holds_unread = True
    assert suspender.time_to_suspend(idle_since=-math.inf) > 0
    run.inbox.holds_unread = False
    assert suspender.time_to_suspend(idle_since=-math.inf) <= 0
