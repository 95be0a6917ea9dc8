"""The hook that uWSGI calls after each request, before the worker counts as idle."""

import sys
from collections.abc import Callable
from typing import Any


def call_after_requests(hook: Callable[[], None]) -> None:
    """Do nothing unless uWSGI runs this process. It reads the hook only once, when it has loaded the application."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if uwsgi is None:
        return
    earlier = getattr(uwsgi, "after_req_hook", lambda: None)

    def after_request() -> None:
        try:
            earlier()
        finally:
            hook()

    uwsgi.after_req_hook = after_request


def wait_for_commands_after_requests() -> None:
    """Make each request wait for its commands, because uWSGI skips the exit handlers of a busy worker."""

    def wait() -> None:
        if (client := sys.modules.get("rayraft.client.client")) is not None:  # otherwise nothing was sent
            client.end_request()

    call_after_requests(wait)
