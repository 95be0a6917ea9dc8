"""The replicated part of archiving: where a group archives its log, how far, and whether the group is fenced.

It is stored with the sessions and not with the object, so a backup never carries it into another group.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from rayraft.machine.requests import ARCHIVE_SESSION, encode_request, request_commands

CONTROL_METHOD: Final = "__rayraft_archive__"  # lets tools that list an entry's calls display a control request


class ArchiveSettings(msgspec.Struct, frozen=True):
    url: str
    retention: float  # seconds
    max_backlog_bytes: int
    interval: float  # seconds between uploads


class Attachment(msgspec.Struct, frozen=True):
    """A group's right to extend an archive. A recovered group has another ``cluster_id``, and so loses that right."""

    settings: ArchiveSettings
    cluster_id: str
    epoch: int
    fenced: str = ""  # why the group must reject all calls


class Attach(msgspec.Struct, frozen=True, tag=True):
    """Start archiving, change the settings, or with None stop. ``restored`` ends a restored log."""

    attachment: Attachment | None
    restored: bool = False


class RecordProgress(msgspec.Struct, frozen=True, tag=True):
    """Let the followers compact their logs up to ``index``."""

    url: str
    index: int
    log_bytes: int


class Fence(msgspec.Struct, frozen=True, tag=True):
    url: str
    reason: str


Control: TypeAlias = Attach | RecordProgress | Fence
_control_decoder: msgspec.json.Decoder[Control] = msgspec.json.Decoder(Control)


def encode_control(control: Control, nonce: int) -> bytes:
    """Encode a request outside any session. ``nonce`` distinguishes it from others in flight. All are idempotent."""
    call = msgspec.msgpack.encode((CONTROL_METHOD, msgspec.json.encode(control).decode()))
    return encode_request(ARCHIVE_SESSION, nonce, 0, [call])


def decode_control(request: bytes) -> Control:
    _, text = msgspec.msgpack.decode(request_commands(request)[0], type=tuple[str, str])
    return _control_decoder.decode(text)


class ArchiveState(msgspec.Struct):
    """1. ``archived_index`` is never ahead of the archive. It may lag, because only some uploads are logged.
    2. Only attaching to another archive, detaching or a restore lifts a fence.
    """

    attachment: Attachment | None = None
    log_bytes: int = 0  # the size of the commands applied since attaching
    archived_index: int = 0
    archived_bytes: int = 0  # ``log_bytes`` at ``archived_index``, or less

    @property
    def fenced(self) -> str:
        return "" if self.attachment is None else self.attachment.fenced

    def apply(self, control: Control) -> None:
        current = self.attachment
        url = None if current is None else current.settings.url
        if isinstance(control, Attach):
            new = control.attachment
            if new is None or control.restored or new.settings.url != url:
                self.attachment, self.log_bytes, self.archived_index, self.archived_bytes = new, 0, 0, 0
            else:
                self.attachment = msgspec.structs.replace(new, fenced=self.fenced)
        elif current is None or control.url != url:
            return
        elif isinstance(control, Fence):
            self.attachment = msgspec.structs.replace(current, fenced=current.fenced or control.reason)
        elif control.index > self.archived_index:
            self.archived_index, self.archived_bytes = control.index, min(control.log_bytes, self.log_bytes)

    def dump(self) -> bytes:
        return b"" if self.attachment is None else msgspec.msgpack.encode(self)

    @classmethod
    def load(cls, data: bytes) -> ArchiveState:
        return msgspec.msgpack.decode(data, type=cls) if data else cls()
