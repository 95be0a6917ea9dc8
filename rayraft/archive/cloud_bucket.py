"""A `Bucket` in Amazon S3, Google Cloud Storage or Azure Blob Storage, accessed through obstore."""

import contextlib
import os
import threading
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

from rayraft.archive.bucket import StoredObject, StoreFailure, unavailable_error
from rayraft.archive.cloud_errors import classify_failure, describe_failure, is_denied, is_missing_bucket
from rayraft.errors import ArchiveUnavailable, BadConfiguration
from rayraft.util.backoff import Backoff

S3_SCHEMES = ("s3", "s3a")
AZURE_SCHEMES = ("az", "azure", "adl", "abfs", "abfss")
CLOUD_SCHEMES = (*S3_SCHEMES, "gs", *AZURE_SCHEMES)

CONNECT_TIMEOUT_SECONDS = 3.0
RESPONSE_TIMEOUT_SECONDS = 8.0  # until the response starts, and between two reads of its body
RETRY_SECONDS = 3.0  # no retry starts later than this after the first attempt
MAX_RETRIES = 4
MIN_UPLOAD_BYTES_PER_SECOND = 256 * 1024
CONFLICT_ATTEMPTS, CONFLICT_BACKOFF = 5, (0.05, 0.8)
PAGE_SIZE = 1000
DELETE_BATCH_SIZE = 256
AZURE_DELETE_BATCH_SIZE = 32  # each object is a subrequest, and all must finish within one response timeout
PART_BYTES = 16 * 1024 * 1024
PARTS_IN_FLIGHT = 4
MAX_PARTS = 10_000  # the limit of S3 and GCS


class CloudBucket:
    """The objects below a normalized cloud URL. The endpoint and credentials come from the environment.

    1. `create` is one conditional PUT, and returns False only after it has seen the object.
    2. Every request has a timeout and a bounded number of retries.
    3. The client's exceptions never escape, because they can contain credentials.
    4. A client whose credentials are rejected is replaced, so that renewed ones take effect.
    """

    def __init__(self, url: str) -> None:
        try:
            import obstore
        except ImportError:
            raise BadConfiguration(
                f"{url} requires the obstore package: run `pip install 'rayraft[archive]'` on every machine"
            ) from None
        self.url = url
        self._obstore: Any = obstore
        self._scheme, _, rest = url.partition("://")
        self._bucket, _, self._prefix = rest.partition("/")
        self._stores: dict[int, Any] = {}
        self._lock = threading.Lock()
        self._is_authorized = False  # whether the store has accepted the credentials of these clients

    def create(self, name: str, data: bytes) -> bool:
        with self._translate_errors("write", name):
            store, backoff = self._store(upload_bytes=len(data)), Backoff(*CONFLICT_BACKOFF)
            for _ in range(CONFLICT_ATTEMPTS):
                try:
                    store.put(name, data, mode="create", use_multipart=False)
                    return True
                except self._obstore.exceptions.AlreadyExistsError, self._obstore.exceptions.PreconditionError:
                    # obstore reports 409 like 412, but on S3 it only means that another request was in flight.
                    with _ignore_missing_object():
                        self._store().head(name)
                        return False
                time.sleep(backoff.next_jittered())
        raise ArchiveUnavailable(f"cannot write {self.url}/{name}: the store keeps reporting a conflicting request")

    def read(self, name: str, length: int | None = None) -> bytes | None:
        with self._translate_errors("read", name), _ignore_missing_object():
            options = {} if length is None else {"range": (0, max(length, 1))}
            try:
                return bytes(self._store().get(name, options=options).bytes())[:length]
            except self._obstore.exceptions.GenericError as error:
                # An empty object has no satisfiable range, and stores disagree on the response.
                if options and "range" in str(error).lower() and not self._store().head(name)["size"]:
                    return b""
                raise
        return None

    def list(self, directory: str) -> Iterator[StoredObject]:
        directory = directory.strip("/")
        prefix = f"{directory}/" if directory else ""
        with self._translate_errors("list", directory):
            last: list[str] = []
            for page in self._store().list(directory or None, chunk_size=PAGE_SIZE):
                # Web consoles create a folder as an empty object with the folder's name.
                objects = [
                    StoredObject(each["path"], each["size"], each["last_modified"].timestamp())
                    for each in page
                    if each["path"] and each["path"].startswith(prefix)
                ]
                names = last + [each.name for each in objects]
                # Stores with real directories compare names part by part.
                if any(a > b and a.split("/") > b.split("/") for a, b in pairwise(names)):
                    raise unavailable_error(
                        f"cannot list {self.url}: the store does not list objects in order. Use a general purpose "
                        "bucket instead of an S3 directory bucket",
                        StoreFailure.PERMANENT,
                    )
                last, self._is_authorized = names[-1:], True
                yield from sorted(objects)

    def delete(self, names: Sequence[str]) -> None:
        size = AZURE_DELETE_BATCH_SIZE if self._scheme in AZURE_SCHEMES else DELETE_BATCH_SIZE
        with self._translate_errors("delete from", ""):
            for start in range(0, len(names), size):
                batch = [*names[start : start + size]]
                with _ignore_missing_object():
                    self._store().delete(batch)
                    continue
                for name in batch:  # on GCS and Azure, a missing object ends the batch
                    with _ignore_missing_object():
                        self._store().delete(name)

    def upload(self, name: str, content: Path | bytes) -> None:
        """Write or replace an object of any size. It becomes visible only when it is complete."""
        with self._translate_errors("write", name):
            size = content.stat().st_size if isinstance(content, Path) else len(content)
            part_bytes = max(PART_BYTES, -(-size // MAX_PARTS))
            store = self._store(upload_bytes=min(size, part_bytes * PARTS_IN_FLIGHT))
            store.put(name, content, chunk_size=part_bytes, max_concurrency=PARTS_IN_FLIGHT)

    def stream(self, name: str) -> Iterator[bytes] | None:
        """Return an object's content in chunks, or None if it does not exist."""
        with self._translate_errors("read", name), _ignore_missing_object():
            return self._chunks(name, self._store().get(name))
        return None

    def _chunks(self, name: str, response: Any) -> Iterator[bytes]:
        with self._translate_errors("read", name):
            yield from map(bytes, response.stream())

    def _store(self, upload_bytes: int = 0) -> Any:
        """Return a client whose response timeout, which includes the upload, allows for ``upload_bytes``."""
        upload_seconds = 0
        while upload_seconds < upload_bytes // MIN_UPLOAD_BYTES_PER_SECOND:
            upload_seconds = 4 * upload_seconds or 4  # coarse, because each client has its own connections
        with self._lock:
            if upload_seconds not in self._stores:
                self._stores[upload_seconds] = self._connect(upload_seconds)
            return self._stores[upload_seconds]

    def _connect(self, upload_seconds: int) -> Any:
        options: dict[str, Any] = {
            "connect_timeout": timedelta(seconds=CONNECT_TIMEOUT_SECONDS),
            "read_timeout": timedelta(seconds=RESPONSE_TIMEOUT_SECONDS + upload_seconds),
            "timeout": timedelta(days=1),  # a download may take long as long as it makes progress
            "allow_http": self._allows_http(),
        }
        if self._scheme in S3_SCHEMES and (bundle := os.environ.get("AWS_CA_BUNDLE")):
            options["root_certificate"] = Path(bundle).read_bytes()
        retries = {"max_retries": MAX_RETRIES, "retry_timeout": timedelta(seconds=RETRY_SECONDS + upload_seconds)}
        stores = self._obstore.store
        kind = stores.S3Store if self._scheme in S3_SCHEMES else stores.GCSStore
        bucket, config = self._bucket, {}
        if self._scheme in AZURE_SCHEMES:
            kind = stores.AzureStore
            bucket, _, host = bucket.partition("@")
            config = {"account_name": host.partition(".")[0]} if host else {}
        # The prefix is passed separately so that it is taken literally, as the providers' own tools do.
        return kind(bucket, prefix=self._prefix or None, client_options=options, retry_config=retries, **config)

    def _allows_http(self) -> bool:
        """Allow plain HTTP if the environment asks for it, explicitly or by naming such an endpoint."""
        provider = "AWS_" if self._scheme in S3_SCHEMES else "AZURE_" if self._scheme in AZURE_SCHEMES else "GOOGLE_"
        return any(
            value.lower() in ("1", "true", "on", "yes", "y")
            if name.endswith(("_ALLOW_HTTP", "_USE_EMULATOR"))
            else name.endswith(("_ENDPOINT", "_ENDPOINT_URL", "_ENDPOINT_URL_S3", "_BASE_URL"))
            and value.lower().startswith("http://")
            for name, value in os.environ.items()
            if name.startswith(provider)
        )

    @contextlib.contextmanager
    def _translate_errors(self, action: str, name: str) -> Iterator[None]:
        was_authorized = self._is_authorized
        try:
            yield
            self._is_authorized = True
        except ArchiveUnavailable:
            raise
        except BaseException as error:
            # A malformed endpoint or credential makes the Rust client panic, and a panic is not an Exception.
            if isinstance(error, Exception):
                reason, failure = describe_failure(error), classify_failure(error)
            elif type(error).__name__ == "PanicException":
                reason, failure = "the endpoint or a credential in the environment is malformed", StoreFailure.PERMANENT
            else:
                raise
            if is_denied(error):
                with self._lock:
                    self._stores, self._is_authorized = {}, False
                if was_authorized:  # the credentials have expired, and the next client may find new ones
                    failure = StoreFailure.TRANSIENT
            location = f"{self.url}/{name}".rstrip("/")
            raise unavailable_error(f"cannot {action} {location}: {reason}", failure) from None


@contextlib.contextmanager
def _ignore_missing_object() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        if error.errno is not None or is_missing_bucket(error):  # a local file, such as a CA bundle, has an errno
            raise
