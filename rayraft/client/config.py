"""Client settings."""

from dataclasses import dataclass, fields
from numbers import Real
from typing import TYPE_CHECKING

from rayraft.errors import BadConfiguration
from rayraft.util.parameters import POSITIVE, Duration, fields_to_seconds

DEFAULT_MAX_CALL_BYTES = 257 << 20  # 256 MiB of data, and room for its encoding
MAX_REQUEST_BYTES = 1000 << 20  # for a batch, and for a call under any settings; fits in one frame of a link
_DURATION_FIELDS = ("attempt_timeout", "hedge_after", "backoff", "max_backoff", "session_ttl", "linger")


def check_timeout(timeout_s: object) -> None:
    """Raise BadConfiguration unless ``timeout_s`` is a positive number."""
    POSITIVE.check("timeout", timeout_s)


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """Controls how a client process sends calls. Durations are seconds or a `timedelta`, and sizes are bytes."""

    # Requests in flight under light load. A small window lets calls that arrive in the meantime share a request.
    # On a network with delay, the client raises both windows by itself (`rayraft.client.requests.pacing`).
    window: int = 1
    # Maximum requests in flight. Beyond `window`, a request is sent only when as much data is queued as is in flight,
    # and at least `packet_bytes` or `packet_calls`. Values above 128, the protocol's limit, act as 128.
    max_window: int = 8
    packet_bytes: int = 192 << 10  # this and `request_bytes` also count expected results (`CallLane`)
    packet_calls: int = 2_000
    # Queued calls are sent in requests of this size. Larger requests cost less overhead; smaller ones complete sooner.
    request_bytes: int = 512 << 10
    # Limits on a client's pending calls. Beyond them, callers block, and raise Overloaded after their timeout.
    max_open_bytes: int = 64 << 20  # also limits the expected results of the requests in flight
    max_open_calls: int = 200_000
    max_call_bytes: int = DEFAULT_MAX_CALL_BYTES  # also for each command of a batch
    # A request is retried after this long without a reply.
    attempt_timeout: float = 5.0
    # The retry delay for a query that any node can serve. It doubles with each attempt.
    hedge_after: float = 0.25
    # The initial and maximum delay before retrying after a node could not serve a request.
    backoff: float = 0.005
    max_backoff: float = 0.2
    # How long the group keeps this client's session after its last command. A client that is idle for half that time
    # opens a new session, which is safe while nothing is in flight.
    session_ttl: float = 3600.0
    # How long a process keeps a shared client open after the last handle passed to it is dropped, so that the next task
    # in the process can reuse the connection.
    linger: float = 30.0

    if TYPE_CHECKING:  # the constructor also takes a timedelta, but the fields are always numbers

        def __init__(
            self,
            window: int = ...,
            max_window: int = ...,
            packet_bytes: int = ...,
            packet_calls: int = ...,
            request_bytes: int = ...,
            max_open_bytes: int = ...,
            max_open_calls: int = ...,
            max_call_bytes: int = ...,
            attempt_timeout: Duration = ...,
            hedge_after: Duration = ...,
            backoff: Duration = ...,
            max_backoff: Duration = ...,
            session_ttl: Duration = ...,
            linger: Duration = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        fields_to_seconds(self, *_DURATION_FIELDS)
        for field in fields(self):
            value = getattr(self, field.name)
            if not isinstance(value, Real) or not float(value) >= 0:
                raise BadConfiguration(f"ClientConfig.{field.name} must be a non-negative number, not {value!r}")
        if not 1 <= self.window <= self.max_window:
            raise BadConfiguration(f"window ({self.window}) must be between 1 and max_window ({self.max_window})")
        if self.request_bytes < 1:
            raise BadConfiguration(f"request_bytes must be at least 1, not {self.request_bytes}")
        if not 0.001 <= self.session_ttl < 1e9:
            raise BadConfiguration(f"session_ttl must be at least 0.001 s and below 1e9 s, not {self.session_ttl}")
