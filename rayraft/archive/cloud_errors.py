"""Classify a failed object store request, and describe it in one line without credentials.

The client's messages quote request URLs, which carry SAS tokens, and response bodies, which echo key IDs and tokens.
"""

import os
import re

from rayraft.archive.bucket import StoreFailure

_STATUS = re.compile(r"status code: (\d{3})((?: [A-Z][a-z]+)*)")
_CODE = re.compile(r"<Code>([A-Za-z.]{1,64})</Code>|for key .*? \(code: ([A-Za-z.]{1,64})\)")
_REQUEST = re.compile(r"Error performing [A-Z]+ (https?://)(?:[^/\s]*@)?([^/\s?]+)")
_NETWORK_CAUSES = {
    r"ConnectionRefused": "connection refused",
    r"TimedOut|kind: Timeout": "timed out",
    r"dns error": "the host name could not be resolved",
    r"InvalidCertificate": "the TLS certificate is not trusted",
    r"BadScheme": "plain HTTP is not allowed",
}
_SECRET_VARIABLE = re.compile(r"(AWS|AZURE|GOOGLE|IDENTITY)_.*(KEY|SECRET|TOKEN|SAS|HEADER).*")
_MISSING_BUCKET = ("NoSuchBucket", "ContainerNotFound", "FilesystemNotFound")
_METADATA_REQUEST = re.compile(r"/latest/(api/token|meta-data)|/computeMetadata/|/metadata/identity/")
_GOOGLE_CREDENTIAL_TYPE = re.compile(r"unknown variant `(\w{1,64})`, expected `service_account`")
_BROKEN_TRANSFER = re.compile(r"HTTP error|response body|request body", re.IGNORECASE)
# S3 sends these with status 400, or for one key of a batch.
_TRANSIENT_CODES = ("RequestTimeout", "SlowDown", "Throttling", "ThrottlingException", "IDPCommunicationError")
_EXPIRED_CODES = ("ExpiredToken", "InvalidToken", "TokenRefreshRequired")
MAX_REASON_LENGTH = 200


def is_missing_bucket(error: BaseException) -> bool:
    """Return whether a 404 response refers to the bucket instead of an object."""
    return _error_code(str(error)) in _MISSING_BUCKET


def is_denied(error: BaseException) -> bool:
    """Return whether the store rejected the credentials."""
    status = _STATUS.search(str(error).partition("\n")[0])
    return status is not None and (status[1] in ("401", "403") or _error_code(str(error)) in _EXPIRED_CODES)


def classify_failure(error: BaseException) -> StoreFailure:
    text = str(error)
    summary = text.partition("\n")[0]
    if _METADATA_REQUEST.search(summary):  # outside a cloud, it means that the credentials are missing
        return StoreFailure.UNREACHABLE
    if _error_code(text) in _TRANSIENT_CODES:
        return StoreFailure.TRANSIENT
    if status := _STATUS.search(summary):
        is_transient = status[1] in ("408", "429") or (status[1].startswith("5") and status[1] != "501")
        return StoreFailure.TRANSIENT if is_transient else StoreFailure.PERMANENT
    if re.search(r"InvalidCertificate|BadScheme|redirect without LOCATION", text):
        return StoreFailure.PERMANENT
    if re.search(r"ConnectionRefused|dns error|Unreachable", text):
        return StoreFailure.UNREACHABLE
    return (
        StoreFailure.TRANSIENT
        if _REQUEST.search(summary) or _BROKEN_TRANSFER.search(summary)
        else StoreFailure.PERMANENT
    )


def describe_failure(error: BaseException) -> str:
    text = str(error)
    summary = text.partition("\n")[0]
    request = _REQUEST.search(summary)
    server = "".join(request.groups()) if request else "the store"
    if is_missing_bucket(error):
        return "the bucket does not exist. Check its name, or create it first"
    if credentials := _GOOGLE_CREDENTIAL_TYPE.search(summary):
        return (
            f"Google credentials of type {credentials[1]!r} are not supported. Set GOOGLE_APPLICATION_CREDENTIALS to "
            "a service account key file. On Google Cloud, including GKE with Workload Identity, unset it and remove "
            "gcloud's application default credentials to use the attached service account"
        )
    if status := _STATUS.search(summary):
        code = _error_code(text)
        advice = ". Check the credentials and their permissions" if is_denied(error) else ""
        reason = f"{server} returned {status[1]}{status[2]}{f' ({code})' if code else ''}{advice}"
    elif "redirect without LOCATION" in summary:
        reason = "the bucket is in another region. Set AWS_REGION to its region"
    elif request:
        cause = next((cause for pattern, cause in _NETWORK_CAUSES.items() if re.search(pattern, text)), "network error")
        reason = f"the request to {server} failed: {cause}"
    else:
        reason = re.sub(r"\?\S+|(?<=://)\S*@|[<{\"].*", "", summary)
    if request and _METADATA_REQUEST.search(summary):
        reason = f"no credentials are set in the environment, and the metadata service provided none ({reason})"
    return _redact(reason)[:MAX_REASON_LENGTH].strip(" :") or type(error).__name__


def _error_code(text: str) -> str | None:
    match = _CODE.search(text)
    return (match[1] or match[2]) if match else None


def _redact(text: str) -> str:
    # Very short values are placeholders for local servers, and would match ordinary words.
    values = [value.strip() for name, value in os.environ.items() if _SECRET_VARIABLE.fullmatch(name)]
    for value in sorted((value for value in values if len(value) >= 8), key=len, reverse=True):
        text = text.replace(value, "***")
    return text
