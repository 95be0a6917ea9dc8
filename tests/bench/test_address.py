"""A wrong Ray address is refused with the right form. The servers are the tests' own, on loopback."""

import contextlib
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray

from rayraft.bench import address
from rayraft.bench.address import check_address, unused_cluster_warning
from rayraft.bench.session import bench_session
from rayraft.ray.private import HEAD_SERVICE_METHOD
from rayraft.ray.session import NoRayCluster


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RAY_ADDRESS", "RAY_USE_TLS", "RAY_grpc_enable_http_proxy"):
        monkeypatch.delenv(name, raising=False)


@contextlib.contextmanager
def server(reply: bytes) -> Iterator[str]:
    """Answer one connection with ``reply``."""

    def answer() -> None:
        with listener.accept()[0] as connection, contextlib.suppress(OSError):
            connection.recv(100)
            connection.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer, daemon=True)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


@contextlib.contextmanager
def closed_port() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@contextlib.contextmanager
def grpc_server(method: str) -> Iterator[str]:
    grpc = pytest.importorskip("grpc")
    _, service, name = method.split("/")
    methods = {name: grpc.unary_unary_rpc_method_handler(lambda *_: b"")}
    with ThreadPoolExecutor(1) as pool:
        running = grpc.server(pool, [grpc.method_handlers_generic_handler(service, methods)])
        port = running.add_insecure_port("127.0.0.1:0")
        running.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            running.stop(None).wait()


@pytest.mark.parametrize("given", ["head", "head:", "head:x", "head:0", "head:99999", "http://head:8265"])
def test_malformed_address_gets_the_right_form_without_a_connection(
    given: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(address, "_server_problem")
    with pytest.raises(NoRayCluster, match=r"--address head:6379 .* --address ray://head:10001"):
        check_address(given)


@pytest.mark.parametrize("given", [None, "auto", "local", "vendor://cluster"])
def test_address_that_only_ray_can_judge_is_accepted(given: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(address, "_server_problem")
    assert check_address(given) is None


def test_benchmark_checks_the_environment_before_it_connects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.delattr("rayraft.bench.session.lab_session")
    monkeypatch.setenv("RAY_ADDRESS", "http://head:8265")
    with pytest.raises(NoRayCluster, match="RAY_ADDRESS='http://head:8265'"), bench_session(None):
        pass


@pytest.mark.parametrize("scheme", ["", "ray://"])
@pytest.mark.parametrize(
    ("reply", "problem"), [(b"HTTP/1.0 400 Bad Request\r\n\r\n", "dashboard"), (b"", "does not answer as Ray does")]
)
def test_other_server_is_refused(scheme: str, reply: bytes, problem: str) -> None:
    with server(reply) as location, pytest.raises(NoRayCluster, match=problem):
        check_address(scheme + location)


def test_ray_client_address_without_a_server_is_refused() -> None:
    with closed_port() as location, pytest.raises(NoRayCluster, match="the connection failed"):
        check_address(f"ray://{location}")


def test_silent_server_is_accepted_with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_USE_TLS", "1")
    with server(b"") as location:
        assert check_address(location) is None


@pytest.mark.long  # grpcio is not in the test extra
def test_ports_of_the_head_and_of_ray_client_are_told_apart() -> None:
    with grpc_server(HEAD_SERVICE_METHOD) as head, grpc_server("/ray.rpc.RayletDriver/Init") as client:
        check_address(head)
        check_address(f"ray://{client}")
        with pytest.raises(NoRayCluster, match="takes no ray://"):
            check_address(f"ray://{head}")
        with pytest.raises(NoRayCluster, match="needs ray://"):
            check_address(client)


def test_running_cluster_is_mentioned_but_a_dead_one_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address, "started_cluster_address", lambda: location)
    with server(b"") as location:
        assert f"add --address {location}" in unused_cluster_warning()
    with closed_port() as location:
        assert unused_cluster_warning() == ""


def test_real_head_is_recognized(ray_cluster: None) -> None:
    pytest.importorskip("grpc")
    head = ray.get_runtime_context().gcs_address
    check_address(head)
    with pytest.raises(NoRayCluster, match="takes no ray://"):
        check_address(f"ray://{head}")
