"""Build etcd's load generator, offline, from the etcd sources in a GOPATH."""

import os
import re
import shutil
import subprocess
import tempfile
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from rayraft.bench.peers.processes import NotInstalled

SOURCE: Final = Path(__file__).parent / "clients" / "etcd_load.go"
DEBIAN_GOPATH: Final = "/usr/share/gocode"  # where Debian's golang-*-dev packages put their sources
BUILD_TIMEOUT_SECONDS: Final = 900.0
CURRENT_PACKAGE: Final = "go.etcd.io/etcd/client/v3"
# The client's import path since etcd 3.5 and before it, each with the file that holds its version.
VERSION_FILES: Final = {
    CURRENT_PACKAGE: "go.etcd.io/etcd/api/version/version.go",
    "go.etcd.io/etcd/clientv3": "go.etcd.io/etcd/version/version.go",
}


class ClientSources(NamedTuple):
    gopath: str
    package: str
    version: str


def find_client_sources() -> ClientSources:
    """Return the first etcd client in $GOPATH, or else Debian's. Raises NotInstalled."""
    roots = [*filter(None, os.environ.get("GOPATH", "").split(os.pathsep)), DEBIAN_GOPATH]
    for at, root in enumerate(roots):
        for package, name in VERSION_FILES.items():
            if Path(root, "src", package).is_dir():
                file = Path(root, "src", name)
                found = re.search(r'\bVersion\s*= "([\w.+-]+)"', file.read_text() if file.is_file() else "")
                return ClientSources(os.pathsep.join(roots[at:]), package, found[1] if found else "unknown")
    raise NotInstalled(
        f"etcd's Go client cannot be built: neither {' nor '.join(VERSION_FILES)} is in {', '.join(roots)}. "
        "Install the sources (Debian: golang-etcd-server-dev), or set GOPATH"
    )


def build_etcd_client() -> Path:
    """Return the path of the compiled client, which is cached for each set of sources. Raises NotInstalled."""
    sources = find_client_sources()
    program = SOURCE.read_text().replace(CURRENT_PACKAGE, sources.package)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rayraft"
    binary = cache / f"etcd_load-{sources.version}-{sha256((sources.gopath + program).encode()).hexdigest()[:16]}"
    if binary.exists():
        return binary
    if not shutil.which("go"):
        raise NotInstalled("etcd's Go client cannot be built: install Go (Debian: golang-go)")
    cache.mkdir(parents=True, exist_ok=True)
    environment = {**os.environ, "GO111MODULE": "off", "GOPATH": sources.gopath, "GOCACHE": str(cache / "go")}
    with tempfile.TemporaryDirectory(dir=cache) as directory:
        Path(directory, SOURCE.name).write_text(program)
        command = ["go", "build", "-o", binary.name, SOURCE.name]
        built = subprocess.run(
            command, cwd=directory, env=environment, capture_output=True, text=True, timeout=BUILD_TIMEOUT_SECONDS
        )
        if built.returncode:
            raise NotInstalled(f"etcd's Go client cannot be built: {built.stderr.strip()[-500:]}")
        return Path(directory, binary.name).replace(binary)
