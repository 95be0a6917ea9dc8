"""Two classes that let the eight actors share node processes, whose start is most of a test's cost."""

from examples.deduplicator import Deduplicator
from examples.parameter_server import ParameterServer
from examples.rollout_queue import RolloutQueue
from tests.applications.actors.load_balancer import LoadBalancer
from tests.applications.actors.prefix_router import PrefixRouter
from tests.applications.actors.rate_limiter import RateLimiter
from tests.applications.actors.replay_buffer import ReplayBuffer
from tests.applications.actors.session_store import SessionStore


class Ordered(Deduplicator, LoadBalancer, ParameterServer, PrefixRouter, ReplayBuffer, SessionStore):
    """Has no waiting methods, so callers reach it through `as_actor`."""

    def __init__(self):
        for base in Ordered.__bases__:
            base.__init__(self)


class Concurrent(RateLimiter, RolloutQueue):
    """Has waiting commands, so callers use its handle."""

    def __init__(self):
        for base in Concurrent.__bases__:
            base.__init__(self)
