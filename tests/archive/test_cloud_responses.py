"""How `CloudBucket` handles responses that the local S3 server never sends, replayed by a scripted HTTP server."""

import json
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from rayraft.archive import cloud_bucket
from rayraft.archive.bucket import StoreFailure, failure_of
from rayraft.archive.chain import Chain
from rayraft.archive.retrying import RetryingBucket
from rayraft.archive.urls import download_bucket, open_bucket
from rayraft.errors import ArchiveUnavailable, BadConfiguration
from rayraft.ray.admin.backup_urls import downloaded
from tests.s3 import use_environment

pytest.importorskip("obstore")
pytestmark = pytest.mark.long
SECRETS = KEY_ID, SECRET_KEY, TOKEN, SAS_SIGNATURE = "AKIAKEYID", "secretkey", "sessiontoken", "sassignature"
URLS = ["s3://bucket/jobs", "gs://bucket/jobs", "az://bucket/jobs", "abfss://bucket@account.dfs.core.windows.net/jobs"]
HANG_UP, TRUNCATED = (0, ""), (200, "the first half")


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
        if (status, body) == HANG_UP:
            return
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body) * (2 if (status, body) == TRUNCATED else 1)))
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
            "AWS_METADATA_ENDPOINT": endpoint,
            "GCE_METADATA_HOST": endpoint.removeprefix("http://"),
            "GCE_METADATA_IP": endpoint.removeprefix("http://"),
            "GOOGLE_BASE_URL": endpoint,
            "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account | {"gcs_base_url": endpoint}),
        }
        use_environment(monkeypatch, variables)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def no_client_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cloud_bucket, "MAX_RETRIES", 0)


def retrying(url: str) -> RetryingBucket:
    return RetryingBucket(open_bucket(url), sleep=lambda _: None)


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


def test_create_raises_after_too_many_conflict_responses(store: ScriptedStore) -> None:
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
def test_missing_bucket_raises_but_missing_object_returns_none(store: ScriptedStore, url: str, code: str) -> None:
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


def test_listing_skips_the_folder_marker_and_rejects_unsorted_keys(store: ScriptedStore) -> None:
    store.responses = [listing("jobs/", "jobs/a"), listing("jobs/b", "jobs/a")]
    assert [each.name for each in open_bucket(URLS[0]).list("")] == ["a"]
    with pytest.raises(ArchiveUnavailable, match="does not list objects in order"):
        next(open_bucket(URLS[0]).list(""))


def test_malformed_session_token_raises_an_error_that_does_not_reveal_the_token(
    store: ScriptedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", f"{TOKEN}\n")
    with pytest.raises(ArchiveUnavailable) as caught:
        open_bucket(URLS[0]).read("a")
    assert TOKEN not in str(caught.value)


def test_missing_obstore_error_names_the_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(BadConfiguration, match=r"rayraft\[archive\]"):
        open_bucket(URLS[0])


@pytest.mark.usefixtures("no_client_retries")
@pytest.mark.parametrize("url", URLS[:3])
def test_http_failures_are_classified_as_transient_or_permanent(store: ScriptedStore, url: str) -> None:
    transient = [HANG_UP, TRUNCATED, error(400, "RequestTimeout"), *((code, "") for code in (408, 429, 500, 503, 504))]
    permanent = [error(400, "ExpiredToken"), error(404, "NoSuchBucket"), *((code, "") for code in (301, 401, 403, 501))]
    for response in transient + permanent:
        store.responses = [response]
        for operation in (lambda: open_bucket(url).read("a"), lambda: [*open_bucket(url).list("")]):
            with pytest.raises(ArchiveUnavailable) as caught:
                operation()
            expected = StoreFailure.TRANSIENT if response in transient else StoreFailure.PERMANENT
            assert failure_of(caught.value) is expected, caught.value


@pytest.mark.parametrize("url", URLS[:3])
@pytest.mark.parametrize("client_retries", [0, 1])
@pytest.mark.parametrize("failure", [error(500, "InternalError"), HANG_UP], ids=["500", "no response"])
@pytest.mark.parametrize("stored", ["ours", "theirs"])
def test_retried_append_recognizes_its_own_record_stored_despite_an_error(
    store: ScriptedStore,
    monkeypatch: pytest.MonkeyPatch,
    url: str,
    client_retries: int,
    failure: tuple[int, str],
    stored: str,
) -> None:
    monkeypatch.setattr(cloud_bucket, "MAX_RETRIES", client_retries)
    store.responses = [failure, error(412, "PreconditionFailed"), (200, stored)]
    assert Chain(retrying(url)).append(1, b"ours") == (stored == "ours")
    assert [request.command for request in store.requests] == ["PUT", "PUT", "HEAD", "GET"]


@pytest.mark.parametrize("rejection", [error(400, "ExpiredToken"), error(403, "InvalidAccessKeyId")])
def test_rejected_credentials_are_reloaded_from_the_environment(
    store: ScriptedStore, monkeypatch: pytest.MonkeyPatch, rejection: tuple[int, str]
) -> None:
    bucket = retrying(URLS[0])
    store.responses = [(200, "before"), rejection, (200, "after"), rejection]
    assert bucket.read("a") == b"before"
    monkeypatch.setenv("AWS_SESSION_TOKEN", "renewed")
    assert bucket.read("a") == b"after"
    with pytest.raises(ArchiveUnavailable, match="Check the credentials"):
        bucket.read("a")
    assert [request.headers["x-amz-security-token"] for request in store.requests] == [TOKEN] * 2 + ["renewed"] * 3


@pytest.mark.parametrize("is_revoked", [False, True], ids=["expired", "revoked"])
def test_expired_or_revoked_iam_role_credentials_are_refreshed(
    store: ScriptedStore, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_revoked: bool
) -> None:
    def credentials(token: str, lifetime: float) -> tuple[int, str]:
        expiration = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + lifetime))
        return 200, json.dumps({"AccessKeyId": "a", "SecretAccessKey": "b", "Token": token, "Expiration": expiration})

    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.delenv(name)
    (tmp_path / "token").write_text("pod")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"http://127.0.0.1:{store.server_port}/credentials")
    store.responses = [credentials("old", 3600 if is_revoked else -1), (200, "before")]
    store.responses += [error(403, "AccessDenied")] * is_revoked + [credentials("new", 3600), (200, "after")]
    bucket = retrying(URLS[0])
    assert [bucket.read("a"), bucket.read("a")] == [b"before", b"after"]
    assert store.requests[-1].headers["x-amz-security-token"] == "new"


@pytest.mark.parametrize("kind", ["external_account", "impersonated_service_account"])
def test_an_unsupported_google_credentials_file_is_explained(
    store: ScriptedStore, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    (tmp_path / "credentials.json").write_text(json.dumps({"type": kind}))
    monkeypatch.delenv("GOOGLE_SERVICE_ACCOUNT_KEY")
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "credentials.json"))
    with pytest.raises(ArchiveUnavailable, match=f"'{kind}' are not supported.*service account key") as caught:
        open_bucket(URLS[1]).read("a")
    assert failure_of(caught.value) is StoreFailure.PERMANENT
    assert not store.requests


@pytest.mark.usefixtures("no_client_retries")
def test_the_download_of_a_backup_is_retried(store: ScriptedStore) -> None:
    throttled = error(503, "SlowDown")
    store.responses = [throttled, listing("jobs/shard-0-of-1.backup"), TRUNCATED, throttled, (200, "whole")]
    store.responses.append(listing("jobs/shard-0-of-1.backup"))
    with downloaded(URLS[0]) as directory:
        assert (directory / "shard-0-of-1.backup").read_text() == "whole"


@pytest.mark.usefixtures("no_client_retries")
def test_archive_download_is_retried_after_throttling_but_not_after_access_denied(store: ScriptedStore) -> None:
    store.responses = [error(503, "SlowDown"), (200, "record")]
    assert download_bucket(URLS[0]).read("a") == b"record"
    store.responses, store.requests = [error(403, "AccessDenied")], []
    with pytest.raises(ArchiveUnavailable, match="403"):
        download_bucket(URLS[0]).read("a")
    assert len(store.requests) == 1
