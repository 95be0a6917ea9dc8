"""Run a module as if on Windows: ``python -m tests.windows.simulation MODULE ARGS``.

The standard library and the dependencies are imported first, because they would look for Windows' own modules.
Afterwards, each system module keeps only names that it also has on Windows.
"""

import asyncio
import errno
import importlib
import io
import mmap
import os
import re
import runpy
import select
import selectors
import signal
import socket
import stat
import sys
import sysconfig
import threading
import time
from typing import Any, NoReturn

PRELOADED = (
    "concurrent.futures.thread concurrent.futures.process ctypes logging multiprocessing.util random shutil ssl "
    "tempfile uuid zoneinfo cloudpickle typer typer.rich_utils"
)
MISSING_MODULES = "fcntl grp pty pwd readline resource syslog termios tty ray rocksdict"
KEPT_NAMES = {
    os: "DirEntry PathLike [FRWX]_OK O_(APPEND|CREAT|EXCL|RDONLY|RDWR|TRUNC|WRONLY) SEEK_(SET|CUR|END) abort access "
    "(alt|ext|line|path)?sep chdir chmod close (process_)?cpu_count curdir defpath devnull dup2? environ error fdopen "
    "fs(decode|encode|path|ync) [fl]?stat(_result)? [gs]et_inheritable (get_)?terminal_size getcwd getenv getp?pid "
    "isatty listdir lseek makedirs mkdir name open pardir path pipe putenv read readlink remove rename replace rmdir "
    "scandir st strerror supports_.* sys unlink unsetenv urandom utime walk write",
    select: "select error",
    mmap: "mmap error ACCESS_.* PAGESIZE ALLOCATIONGRANULARITY",
    signal: "SIG(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN) NSIG Handlers Signals default_int_handler "
    "(get|raise_|str)?signal set_wakeup_fd valid_signals",
    time: "(monotonic|perf_counter|process_time|thread_time|time)(_ns)? (asc|c|gm|local|mk|strf|strp|struct_)time "
    "altzone daylight get_clock_info sleep timezone tzname",
    socket: "(?!.*_fds)[A-Z]?[a-z].* AI_.* EAI_.* AF_(INET6?|UNSPEC) IPPROTO_.* IPV6_V6ONLY MSG_(PEEK|OOB|WAITALL) "
    "SHUT_.* SOCK_(STREAM|DGRAM) SOL_SOCKET SO_(ERROR|KEEPALIVE|LINGER|RCVBUF|REUSEADDR|SNDBUF|TYPE) "
    "TCP_(NODELAY|KEEPIDLE|KEEPINTVL|KEEPCNT)",
}
CLOCK_TICK = 1 / 64


def violation(what: str) -> NoReturn:
    """Exit, so that no exception handler or background thread can hide the mistake."""
    print(f"not possible on Windows: {what}", file=sys.stderr, flush=True)
    os._exit(70)


def is_socket(descriptor: Any) -> bool:
    return stat.S_ISSOCK(os.fstat(descriptor if isinstance(descriptor, int) else descriptor.fileno()).st_mode)


def restrict(module: Any, name: str, is_allowed: Any) -> None:
    function = getattr(module, name)
    setattr(module, name, lambda *args: function(*args) if is_allowed(*args) else violation(f"{name}{args}"))


def audit(event: str, args: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "subprocess.Popen") and str(args[0]).startswith(("/proc", "/sys", "/bin")):
        violation(f"{event} {args[0]}")
    if event == "ctypes.dlopen" and args[0] is None:
        violation("CDLL(None)")


def tcp_socketpair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return socket.create_connection(listener.getsockname()), listener.accept()[0]


class ProactorLikeLoop(asyncio.SelectorEventLoop):
    def add_reader(self, *args: Any) -> NoReturn:
        violation("a readiness callback or signal handler on the event loop")

    add_writer = add_signal_handler = add_reader


class Pipe(io.FileIO):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            raise OSError(errno.EINVAL, "Invalid argument") from None


def simulate() -> None:
    for name in PRELOADED.split():
        importlib.import_module(name)
    sysconfig.get_config_vars()
    asyncio.new_event_loop().close()  # Python 3.14 chooses the default loop by platform on first use
    sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))
    for module, kept in KEPT_NAMES.items():
        for name in dir(module):
            if not re.fullmatch("|".join(["_.*", *kept.split()]), name):
                delattr(module, name)
    for name in ("sendmsg", "recvmsg", "recvmsg_into"):
        setattr(socket.socket, name, property())  # raises AttributeError
    for name in ("read", "write", "dup", "close"):
        restrict(os, name, lambda descriptor, *_: not is_socket(descriptor))
    restrict(select, "select", lambda r, w, x, *_: (r or w or x) and all(map(is_socket, [*r, *w, *x])))
    restrict(threading, "stack_size", lambda size=0: size < 1 << 28)
    socket.socketpair, selectors.DefaultSelector = tcp_socketpair, selectors.SelectSelector
    asyncio.new_event_loop = asyncio.events.new_event_loop = ProactorLikeLoop
    time.monotonic = lambda: time.perf_counter() // CLOCK_TICK * CLOCK_TICK
    threading.TIMEOUT_MAX = 4294967.0
    sys.stdout = io.TextIOWrapper(io.BufferedWriter(Pipe(1, "w", closefd=False)), "cp1252", newline="\r\n")
    sys.stderr.reconfigure(encoding="cp1252", errors="backslashreplace")
    # Typer checks ``os.name``, which cannot change for everyone because `pathlib` depends on it.
    sys.modules["typer.core"].os = type("os", (), vars(os) | {"name": "nt"})
    sys.platform = "win32"
    sys.addaudithook(audit)


if __name__ == "__main__":
    simulate()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
