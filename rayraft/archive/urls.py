"""Parse the locations of archives, backups and spilled results: object store URLs and directories."""

import os
import re
from pathlib import Path
from urllib.parse import unquote

from rayraft.archive.bucket import Bucket
from rayraft.archive.cloud_bucket import AZURE_SCHEMES, CLOUD_SCHEMES, CloudBucket
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.retrying import RetryingBucket
from rayraft.errors import BadConfiguration

_URL = re.compile(r"\s*([A-Za-z][A-Za-z0-9+.-]*)://(.*)", re.DOTALL)
_COLLAPSED_URL = re.compile(rf"({'|'.join(CLOUD_SCHEMES)}|file|gcs|https?):/(?!/)", re.IGNORECASE)
_BUCKET_NAME = re.compile(r"[\w.-]+", re.ASCII)
_AZURE_CONTAINER_AT_ACCOUNT = re.compile(r"[a-z0-9-]+@[a-z0-9]+\.(dfs|blob)\.core\.windows\.net")
_ALLOWED = "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or a directory"
DOWNLOAD_PATIENCE_SECONDS = 900.0
DOWNLOAD_CONNECT_PATIENCE_SECONDS = 20.0


def is_url(text: object) -> bool:
    """Return whether ``text`` is a string that starts with a scheme. After `normalize_url`, only cloud URLs do."""
    return isinstance(text, str) and _URL.match(text) is not None


def normalize_url(value: object) -> str:
    """Return a cloud URL or an absolute path, without a trailing slash.

    Raises BadConfiguration. Its message omits the parts of a URL that could contain a credential.
    """
    text = os.fspath(value) if isinstance(value, os.PathLike) else value
    if not isinstance(text, str):
        raise BadConfiguration(f"a storage location must be a str or Path, not {type(value).__name__}: pass {_ALLOWED}")
    if not text.strip():
        raise BadConfiguration(f"the storage location is empty: pass {_ALLOWED}")
    if re.search(r"[\x00-\x1f\x7f]", text):
        raise BadConfiguration(f"the storage location contains a control character: pass {_ALLOWED}")
    if collapsed := _COLLAPSED_URL.match(text):
        raise BadConfiguration(
            f"the storage location starts with {collapsed[0]!r} instead of '{collapsed[0]}/'. Pass a URL as a str, "
            "because Path removes the second slash"
        )
    if not (match := _URL.match(text)):
        return os.path.abspath(os.path.expanduser(text))
    scheme, rest = match[1].lower(), match[2]
    if scheme != "file" and scheme not in CLOUD_SCHEMES:
        raise BadConfiguration(f"{scheme}:// URLs are not supported: pass {_ALLOWED}")
    bucket, _, prefix = rest.partition("/")
    names_account = scheme in AZURE_SCHEMES and _AZURE_CONTAINER_AT_ACCOUNT.fullmatch(bucket)
    if "?" in rest or (re.search("[@:]", bucket) and not names_account):
        raise BadConfiguration(
            f"the {scheme}:// URL contains a user name, password, port or query. Pass only the bucket and prefix, and "
            "set the credentials and endpoint in environment variables"
        )
    if scheme == "file":
        if bucket not in ("", "localhost") or not prefix:
            raise BadConfiguration("a file:// URL must contain an absolute path and no host, as in file:///mnt/archive")
        return os.path.abspath("/" + unquote(prefix).lstrip("/"))
    if not names_account and not _BUCKET_NAME.fullmatch(bucket):
        raise BadConfiguration(f"the {scheme}:// URL does not start with a valid bucket name: pass {_ALLOWED}")
    prefix = prefix.rstrip("/")
    if prefix and {"", ".", ".."} & set(prefix.split("/")):
        raise BadConfiguration(f"the prefix in {scheme}://{bucket} has an empty, '.' or '..' part: remove that part")
    return f"{scheme}://{bucket}/{prefix}".rstrip("/")


def open_bucket(url: str) -> Bucket:
    """Return the objects below ``url`` without sending a request. Raises BadConfiguration."""
    url = normalize_url(url)
    return CloudBucket(url) if is_url(url) else DirectoryBucket(url)


def download_bucket(url: str) -> Bucket:
    """Return the bucket for a node's part of a restore. It is patient, because a failure discards the download."""
    bucket = open_bucket(url)
    return RetryingBucket(bucket, DOWNLOAD_PATIENCE_SECONDS, connect_patience=DOWNLOAD_CONNECT_PATIENCE_SECONDS)


def url_or_path(value: str | Path) -> str | Path:
    """Return a cloud URL as a normalized string, and any other location as a Path, which may be relative."""
    url = normalize_url(value if value != "" else Path())
    return url if is_url(url) else Path(url if is_url(value) else value)


def is_bucket_root(url: str) -> bool:
    """Return whether a normalized cloud URL has no prefix."""
    return url.count("/") == 2


def open_parent(url: str) -> tuple[CloudBucket, str]:
    """Return the bucket that contains the object at a normalized cloud URL, and the object's name in it."""
    if is_bucket_root(url):
        raise BadConfiguration(f"{url} is a bucket: add the name of an object, as in {url}/name")
    parent, _, name = url.rpartition("/")
    return CloudBucket(parent), name
