"""How `CloudBucket` handles responses that the local S3 server never sends, replayed by a scripted HTTP server."""

from __future__ import annotations

import json
import sys
import threading
import traceback
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from rayraft.archive import cloud_bucket
from rayraft.archive.urls import open_bucket
from rayraft.errors import ArchiveUnavailable, BadConfiguration
from tests.s3 import use_environment

pytest.importorskip("obstore")
pytestmark = pytest.mark.long
SECRETS = KEY_ID, SECRET_KEY, TOKEN, SAS_SIGNATURE = "AKIAKEYID", "secretkey", "sessiontoken", "sassignature"
URLS = ["s3://bucket/jobs", "gs://bucket/jobs", "az://bucket/jobs", "abfss://bucket@account.dfs.core.windows.net/jobs"]


class ScriptedStore(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.responses: list[tuple[int, str]] = []  # the last one repeats
        self.requests: list[Handler] = []


class Handler(BaseHTTPRequestHandler):
    server: ScriptedStore

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        responses = self.server.responses
        status, body = responses.pop(0) if len(responses) > 1 else responses[0]
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body.encode())

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = respond


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedStore]:
    with ScriptedStore() as server:
        endpoint = f"http://127.0.0.1:{server.server_port}"
        account = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
        variables = {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_SESSION_TOKEN": TOKEN,
            "AZURE_STORAGE_ENDPOINT": endpoint,
            "AZURE_STORAGE_ACCOUNT_NAME": "account",
            "AZURE_STORAGE_SAS_KEY": f"sv=2024&sig={SAS_SIGNATURE}",
            "GOOGLE_BASE_URL": endpoint,
            "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account | {"gcs_base_url": endpoint}),
        }
        use_environment(monkeypatch, variables)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def error(status: int, code: str) -> tuple[int, str]:
    return status, f"<Error><Code>{code}</Code><Message>{' '.join(SECRETS)}\n</Message></Error>"


def listing(*keys: str) -> tuple[int, str]:
    item = "<Contents><Key>{}</Key><Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
    return 200, f"<ListBucketResult>{''.join(map(item.format, keys))}</ListBucketResult>"


@pytest.mark.parametrize("url", URLS)
def test_create_is_a_single_conditional_put(store: ScriptedStore, url: str) -> None:
    store.responses = [(200, "")]
    assert open_bucket(url).create("a", bytes(20 << 20))
    (request,) = store.requests
    assert request.path.replace("%2F", "/").startswith("/bucket/jobs/a")
    assert request.headers["If-None-Match"] == "*" or request.headers["x-goog-if-generation-match"] == "0"


@pytest.mark.parametrize("url", URLS)
@pytest.mark.parametrize("status", [409, 412])
def test_create_returns_false_only_if_the_object_exists(store: ScriptedStore, url: str, status: int) -> None:
    store.responses = [error(status, "Conflict"), (200, "")]
    assert not open_bucket(url).create("a", b"data")
    store.responses = [error(status, "Conflict"), (404, ""), (200, "")]
    assert open_bucket(url).create("a", b"data")


def test_endless_conflicts_are_a_failure(store: ScriptedStore) -> None:
    store.responses = [error(409, "ConditionalRequestConflict"), (404, "")] * cloud_bucket.CONFLICT_ATTEMPTS
    with pytest.raises(ArchiveUnavailable, match="conflicting request"):
        open_bucket(URLS[0]).create("a", b"data")


def test_throttling_is_retried_a_bounded_number_of_times(store: ScriptedStore) -> None:
    store.responses = [error(503, "SlowDown"), (200, "")]
    assert open_bucket(URLS[0]).create("a", b"data")
    store.responses, store.requests = [error(503, "SlowDown")], []
    with pytest.raises(ArchiveUnavailable, match=r"503 Service Unavailable \(SlowDown\)"):
        open_bucket(URLS[0]).create("a", b"data")
    assert len(store.requests) <= 1 + cloud_bucket.MAX_RETRIES


@pytest.mark.parametrize("url", URLS)
@pytest.mark.parametrize("response", [error(403, "InvalidToken"), error(400, "ExpiredToken"), (400, " ".join(SECRETS))])
def test_errors_omit_credentials(store: ScriptedStore, url: str, response: tuple[int, str]) -> None:
    store.responses = [response]
    bucket = open_bucket(url)
    for operation in (lambda: bucket.read("a"), lambda: [*bucket.list("")], lambda: bucket.create("a", b"")):
        with pytest.raises(ArchiveUnavailable, match=f"returned {response[0]}") as caught:
            operation()
        assert "\n" not in str(caught.value)
        assert not [secret for secret in SECRETS if secret in "".join(traceback.format_exception(caught.value))]


@pytest.mark.parametrize(("url", "code"), [*zip(URLS, ["NoSuchBucket"] * 2 + ["ContainerNotFound"] * 2, strict=True)])
def test_a_missing_bucket_is_not_a_missing_object(store: ScriptedStore, url: str, code: str) -> None:
    bucket = open_bucket(url)
    store.responses = [error(404, "NoSuchKey")]
    assert bucket.read("a") is None
    store.responses = [error(404, code)]
    for operation in (lambda: bucket.read("a"), lambda: [*bucket.list("")], lambda: bucket.create("a", b"")):
        with pytest.raises(ArchiveUnavailable, match="the bucket does not exist"):
            operation()


def test_delete_continues_after_a_missing_object(store: ScriptedStore) -> None:
    store.responses = [error(404, "NoSuchKey")]
    names = [f"{number:02}" for number in range(30)]
    open_bucket(URLS[1]).delete(names)
    assert {request.path[-2:] for request in store.requests} == {*names}


def test_a_listing_omits_the_folder_and_rejects_disorder(store: ScriptedStore) -> None:
    store.responses = [listing("jobs/", "jobs/a"), listing("jobs/b", "jobs/a")]
    assert [each.name for each in open_bucket(URLS[0]).list("")] == ["a"]
    with pytest.raises(ArchiveUnavailable, match="does not list objects in order"):
        next(open_bucket(URLS[0]).list(""))


def test_a_malformed_credential_is_reported(store: ScriptedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", f"{TOKEN}\n")
    with pytest.raises(ArchiveUnavailable) as caught:
        open_bucket(URLS[0]).read("a")
    assert TOKEN not in str(caught.value)


def test_a_missing_package_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(BadConfiguration, match=r"rayraft\[archive\]"):
        open_bucket(URLS[0])
