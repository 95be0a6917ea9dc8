"""End a Celery worker after its task without any exit hook, as the SIGKILL of a warm shutdown does."""

import posix

from celery.signals import worker_process_shutdown


@worker_process_shutdown.connect
def exit_at_once(exitcode: int | None, **_: object) -> None:
    posix._exit(exitcode or 0)
