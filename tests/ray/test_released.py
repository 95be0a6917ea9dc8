"""A program of this version meets groups and machines that have a released one."""

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import rayraft
from tests.tarballs import extract

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("light_ray")]
HERE = Path(__file__).parents[2]
ROLLING = HERE / "tests" / "releases" / "rolling"
PREVIOUS_RELEASE = "d821de11"  # 3.0.0

HOST = """
    import sys, ray, rayraft
    ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False)
    group = rayraft.start(rayraft.KeyValue, name="kv", data_dir=sys.argv[1], nodes=1, supervise=False)
    group.put("a", 1)
    print(ray.get_runtime_context().gcs_address, flush=True)
    sys.stdin.read()
"""
PROGRAM = """
    import sys, ray, rayraft
    from rayraft.ray.admin.cluster import shut_down

    def attempt(name, call):
        try:
            print(name, call(), flush=True)
        except rayraft.RayraftError as error:
            print(name, type(error).__name__, " ".join(str(error).split()), flush=True)

    ray.init(sys.argv[1], log_to_driver=False)
    options = {"data_dir": sys.argv[2], "allow_colocated": True}
    attempt("connect", lambda: rayraft.connect("kv").get("a"))
    attempt("start", lambda: rayraft.start(rayraft.KeyValue, name="new", **options))
    attempt("shutdown", lambda: shut_down("kv"))
"""


def released(commit: str, path: Path) -> Path:
    """Put the package of a released commit into a folder of its own."""
    done = subprocess.run(["git", "-C", HERE, "archive", commit, "rayraft"], capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"the history of this copy does not go back to {commit}")
    extract(done.stdout, path / commit)
    return path / commit


def python(code: str, package: Path, path: Path, *arguments: str) -> subprocess.Popen[str]:
    script = path / f"{package.name}.py"
    script.write_text(textwrap.dedent(code))
    (path / "empty").mkdir(exist_ok=True)
    search_path = os.pathsep.join(filter(None, (str(package), os.environ.get("PYTHONPATH"))))
    return subprocess.Popen(
        [sys.executable, script, *arguments],
        env=os.environ | {"PYTHONPATH": search_path},
        cwd=path / "empty",  # Ray's workers also look for modules there
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def outcomes_on_machine_with(package: Path, tmp_path: Path) -> dict[str, str]:
    """Return what each call of `PROGRAM` gives in this version, on a Ray cluster that has ``package``."""
    with python(HOST, package, tmp_path, str(tmp_path / "data")) as host:
        assert host.stdin is not None
        assert host.stdout is not None
        address = host.stdout.readline().strip()
        new = tmp_path / "new"
        new.mkdir()
        (new / "rayraft").symlink_to(Path(rayraft.__file__).parent)
        program = python(PROGRAM, new, tmp_path, address, str(tmp_path / "other"))
        told = dict(line.split(" ", 1) for line in program.communicate()[0].splitlines())
        host.stdin.close()
    return told


def test_earlier_release_raises_wrong_version_but_can_be_shut_down(tmp_path: Path) -> None:
    package = released("d27a0d8", tmp_path)
    told = outcomes_on_machine_with(package, tmp_path)
    assert told["connect"].startswith("WrongVersion"), told
    assert told["start"].startswith("WrongVersion machine "), told
    assert str(package) in told["start"]
    assert told["shutdown"] == "False", told  # whether it took a snapshot


def test_previous_release_serves_a_program_of_this_version(tmp_path: Path) -> None:
    told = outcomes_on_machine_with(released(PREVIOUS_RELEASE, tmp_path), tmp_path)
    assert told == {"connect": "1", "start": "<rayraft handle of 'new'>", "shutdown": "True"}


@pytest.mark.parametrize("transport", ["links", "ray"])
def test_rolling_upgrade_from_the_previous_release_succeeds_under_load(transport: str, tmp_path: Path) -> None:
    """A client of the release checks every answer, while old and new nodes compare digests and take snapshots."""
    shutil.copy(ROLLING / "weights.py", tmp_path)
    installed = tmp_path / "installed"
    installed.symlink_to(released(PREVIOUS_RELEASE, tmp_path))
    arguments = map(str, (transport, installed, HERE, tmp_path / "data"))
    with python((ROLLING / "upgrade.py").read_text(), installed, tmp_path, *arguments) as program:
        try:
            output, _ = program.communicate()
        finally:
            program.terminate()  # after a timeout
    assert program.returncode == 0, output
