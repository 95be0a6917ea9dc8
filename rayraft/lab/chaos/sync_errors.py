"""Make a sync fail in a running process, using strace to inject the error."""

import os
import shutil
import signal
import subprocess
import threading
from typing import Final

TRACE_TIMEOUT_SECONDS: Final = 20  # strace detaches if the process does not sync within this time
# If the process exits just as strace detaches, strace hangs and blocks the exit, so it must then be killed.
_TIMEOUT_COMMAND: Final = ("timeout", "--kill-after=1", f"{TRACE_TIMEOUT_SECONDS}")
_STRACE_INJECT_OPTIONS: Final = ("-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO:when=1")


def why_not() -> str | None:
    """Return the reason why sync errors cannot be injected on this computer, or None if they can."""
    return None if shutil.which("strace") else "strace is not installed"


def fail_next_sync(pid: int) -> threading.Event:
    """Make the next fdatasync in any thread of the process fail. Return an event that is set once it has.

    Child processes are not affected. Raise OSError if the process cannot be traced.
    """
    threads = os.listdir(f"/proc/{pid}/task")
    tracer = subprocess.Popen(
        [*_TIMEOUT_COMMAND, "strace", "-p", ",".join(threads), *_STRACE_INJECT_OPTIONS],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    assert tracer.stderr is not None
    # One attach message per thread; a thread may have exited.
    attach_messages = [tracer.stderr.readline() for _ in threads]
    if not any("attached" in line for line in attach_messages):
        tracer.wait()
        raise OSError(f"process {pid} cannot be traced: {attach_messages[0].strip()}")
    failed = threading.Event()
    threading.Thread(target=_detach_after_failure, args=(tracer, failed), name="failing-sync", daemon=True).start()
    return failed


def _detach_after_failure(tracer: subprocess.Popen[str], failed: threading.Event) -> None:
    """Detach from the process after the first failed sync."""
    with tracer:
        assert tracer.stderr is not None
        for line in tracer.stderr:
            if "INJECTED" in line:
                # `timeout` may exit without passing on a signal that it gets just after its fork.
                os.killpg(tracer.pid, signal.SIGKILL)
                failed.set()
                return
