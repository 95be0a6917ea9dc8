"""What a handle offers: the methods of the user's class as replicated calls, and batches of them."""

import asyncio
import copy
import gc
import pickle
import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.client.results import Result
from rayraft.errors import BadCall, BadConfiguration, ClientClosed, CommandTimeout
from rayraft.machine.wire.requests import NEW_SESSION, Status, reply
from tests.client.support import SESSION, STORES, WAIT_TIMEOUT, Call, Scripted, Store, access_to


def connect(name: str) -> Handle:
    store = STORES[name]
    return Handle(access_to(Client(store.endpoints)), store)


@pytest.fixture
def store() -> Iterator[Store]:
    made = STORES["store"] = Store()
    yield made
    del STORES["store"]


@pytest.fixture
def handle(store: Store) -> Iterator[Handle]:
    made = connect("store")
    yield made
    made.close()


def test_methods_of_the_replicated_class_can_be_called_on_its_handle(handle: Handle) -> None:
    assert handle.put("k", value=1) is None
    assert handle.increment("k", by=2) == 3
    assert handle.get("k") == 3
    assert handle.get.remote("k").result() == 3


def test_command_exception_is_raised_when_its_result_is_retrieved(handle: Handle) -> None:
    handle.put("k", "text")
    failing = handle.increment.remote("k")
    with pytest.raises(TypeError):
        failing.result()
    with pytest.raises(TypeError):
        handle.increment("k")


def test_unknown_method_error_lists_the_available_methods(handle: Handle) -> None:
    with pytest.raises(
        AttributeError, match=r"'store' has no command or query 'putt' \(it has: .*put, put_if, put_many"
    ):
        handle.putt("k", 1)
    assert not hasattr(handle, "_set")
    assert not hasattr(handle, "__len__")


def test_reading_an_attribute_points_to_peek(handle: Handle) -> None:
    with pytest.raises(AttributeError, match=r"use rayraft\.peek\(handle\)"):
        _ = handle.runs


def test_dir_lists_commands_queries_and_handle_methods(handle: Handle) -> None:
    assert {"put", "get", "scan", "batch", "options"} <= set(dir(handle))


def test_handle_exposes_its_group_through_repr_name_and_cluster(handle: Handle, store: Store) -> None:
    assert str(handle) == "<rayraft handle of 'store'>"
    assert repr(handle) == "<rayraft handle of 'store': no node responds>"  # this group has no status
    assert handle.name == "store"
    assert handle.cluster is store


def test_unpickled_handle_keeps_its_group_and_options(handle: Handle) -> None:
    handle.put("k", 1)
    other = pickle.loads(pickle.dumps(handle.options(timeout=3)))
    assert other.get("k") == 1
    assert (other._timeout_s, handle._timeout_s) == (3, DEFAULT_TIMEOUT_S)
    other.close()
    assert handle.get("k") == 1, "closing one does not close the other"


def test_getattr_on_an_uninitialized_handle_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="_client"):
        object.__new__(Handle).__getattr__("_client")


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), "3"])
def test_timeout_that_is_not_a_positive_number_is_rejected(handle: Handle, timeout_s: Any) -> None:
    with pytest.raises(BadConfiguration, match="timeout must be"):
        handle.options(timeout=timeout_s)


def test_timeout_option_of_a_handle_applies_to_both_commands_and_queries(store: Store) -> None:
    silent = Handle(access_to(Client(Scripted(react=lambda call: None), ClientConfig())), store).options(timeout=0.01)
    with pytest.raises(CommandTimeout) as caught:
        silent.put("k", 1)
    assert caught.value.outcome_known, "without a session nothing was sent"
    with pytest.raises(CommandTimeout):
        silent.get("k")
    silent.close()
    with pytest.raises(ClientClosed):
        silent.put("k", 1)


def test_unpicklable_argument_is_rejected_and_the_handle_stays_usable(handle: Handle) -> None:
    with pytest.raises(BadCall, match=r"put\(\)"):
        handle.put("k", (n for n in range(3)))
    assert handle.count() == 0


# --- batches ----------------------------------------------------------------------------------------------------------


def test_batch_is_one_log_entry_and_returns_results_in_order(handle: Handle, store: Store) -> None:
    with handle.batch() as batch:
        batch.put("a", 1)
        increments = [batch.increment("a") for _ in range(3)]
        assert len(batch) == 4
        with pytest.raises(BadCall, match="after it"):
            _ = batch.results
    assert batch.results == [None, 2, 3, 4]
    assert [result.result() for result in increments] == [2, 3, 4]
    assert store.entries == 1


def test_a_batch_whose_block_raises_is_not_sent(handle: Handle, store: Store) -> None:
    def interrupted() -> None:
        with handle.batch() as batch:
            batch.put("a", 1)
            raise KeyError("in the block")

    with pytest.raises(KeyError, match="in the block"):
        interrupted()
    assert handle.count() == 0
    assert store.entries == 0


def test_an_empty_batch_sends_nothing(handle: Handle, store: Store) -> None:
    with handle.batch() as batch:
        pass
    assert batch.results == []
    assert store.endpoints.seen == []


def test_one_failing_command_of_a_batch_does_not_stop_the_others(handle: Handle) -> None:
    with pytest.raises(TypeError), handle.batch() as batch:  # noqa: PT012
        batch.put("a", "text")
        failing = batch.increment("a")
        after = batch.put("b", 2)
    assert after.result() is None
    with pytest.raises(TypeError):
        failing.result()
    with pytest.raises(TypeError):
        _ = batch.results
    assert handle.get("b") == 2


def test_batch_rejects_queries_and_calls_added_after_it_was_sent(handle: Handle) -> None:
    with handle.batch() as batch:
        put = batch.put
        with pytest.raises(BadCall, match="get is a query"):
            batch.get("a")
        with pytest.raises(AttributeError, match="no command"):
            batch.nonsense()
        put("a", 1)
    with pytest.raises(BadCall, match="already sent"):
        put("b", 2)
    assert handle.count() == 1


def test_a_batch_has_no_results_before_it_was_sent(handle: Handle) -> None:
    """Asking for one must fail at once: waiting would be in vain, because nothing was sent."""

    async def wait(result: Any) -> None:
        await result

    with handle.batch() as batch:
        result = batch.put("a", 1)
        with pytest.raises(BadCall, match="after it"):
            result.result()
        with pytest.raises(BadCall, match="after it"):
            asyncio.run(wait(result))
    assert result.result() == batch.results[0]


def check_a_batch_that_runs_out_of_time_has_no_effect_later(store: Store) -> None:
    """It reports that it was withdrawn, so nothing of it may be sent when there is a leader again."""
    store.endpoints.react = None  # nobody leads
    handle = Handle(access_to(Client(store.endpoints, ClientConfig())), store, timeout_s=0.01)

    def send() -> None:
        with handle.batch() as batch:
            batch.put("a", 1)
            batch.put("b", 2)

    with pytest.raises(CommandTimeout) as caught:
        send()
    assert caught.value.outcome_known
    opening = store.endpoints.calls.get(timeout=30)
    store.endpoints.react = store.serve
    store.serve(opening)
    longer_timeout = handle.options(timeout=30)
    longer_timeout.put("c", 3)
    assert longer_timeout.scan() == [("c", 3)]
    handle.close()


def test_batch_that_times_out_before_being_sent_is_never_applied(store: Store) -> None:
    check_a_batch_that_runs_out_of_time_has_no_effect_later(store)


def test_batch_that_times_out_after_being_sent_may_still_be_applied(store: Store) -> None:
    late: list[Call] = []

    def keep(call: Call) -> None:
        if call.header.session == NEW_SESSION:
            store.serve(call)
        else:
            late.append(call)

    store.endpoints.react = keep
    handle = Handle(access_to(Client(store.endpoints)), store)
    batch = handle.options(timeout=0.2).batch().__enter__()
    batch.put("a", 1)
    with pytest.raises(CommandTimeout) as caught:
        batch.__exit__(None, None, None)
    assert caught.value.outcome_known == (not late)
    for call in late:
        store.serve(call)
        assert batch.results == [None]
    handle.close()


def test_copied_handle_reaches_the_same_group(handle: Handle) -> None:
    handle.put("k", 1)
    assert copy.copy(handle).get("k") == 1


# --- a handle that is dropped -----------------------------------------------------------------------------------------


def thread_of(handle: Handle) -> threading.Thread:
    thread = handle._access.client(1.0)[0].thread.started
    assert thread is not None
    return thread


def check_a_dropped_handle_ends_its_client(store: Store) -> None:
    """The client's thread and its watches on the nodes must end, too."""
    handle = connect("store")
    handle.put("k", 1)
    thread = thread_of(handle)
    del handle
    gc.collect()
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()


def test_garbage_collected_handle_stops_its_client_thread(store: Store) -> None:
    check_a_dropped_handle_ends_its_client(store)


@pytest.mark.long
@pytest.mark.parametrize("part", ["put", "options", "batch"])
def test_client_stays_open_while_any_object_obtained_from_its_handle_is_referenced(store: Store, part: str) -> None:
    handle = connect("store")
    handle.put("k", 1)
    thread = thread_of(handle)
    put, other, batch = handle.put, handle.options(timeout=5), handle.batch()
    del handle
    if part == "put":
        del other, batch
        gc.collect()
        assert put("k", 2) is None
        del put
    elif part == "options":
        del put, batch
        gc.collect()
        assert other.get("k") == 1
        del other
    else:
        del put, other
        gc.collect()
        with batch:
            batch.put("k", 3)
        assert batch.results == [None]
        del batch
    gc.collect()
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()


def check_calls_of_a_dropped_handle_are_answered() -> None:
    endpoints = Scripted()
    handle = Handle(access_to(Client(endpoints)), Store())
    result = handle.put.remote("k", 1)
    thread = thread_of(handle)
    del handle
    gc.collect()
    opening = endpoints.calls.get(timeout=WAIT_TIMEOUT)
    opening.done(reply(Status.OK, SESSION.to_bytes(8, "little")))
    endpoints.calls.get(timeout=WAIT_TIMEOUT).ok()
    assert result.result(timeout=WAIT_TIMEOUT) == "k"
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()


def test_pending_calls_complete_after_their_handle_is_garbage_collected() -> None:
    check_calls_of_a_dropped_handle_are_answered()


def unanswered(endpoints: Scripted, timeout_s: float) -> Handle:
    """Return a handle whose calls have ``timeout_s``, and are soon repeated."""
    return Handle(access_to(Client(endpoints, ClientConfig(backoff=0.001, max_backoff=0.002))), Store(), timeout_s)


def check_a_dropped_handle_of_a_group_that_is_gone_ends_its_client() -> None:
    """The nodes never answer, and nobody waits. Without a limit, the thread would call them for ever."""
    handle = unanswered(Scripted(react=Call.fail), 0.05)
    result, thread = handle.put.remote("k", 1), thread_of(handle)
    del handle
    gc.collect()
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()
    with pytest.raises(ClientClosed, match="dropped"):
        result.result()


def test_garbage_collected_handle_stops_retrying_an_unreachable_group() -> None:
    check_a_dropped_handle_of_a_group_that_is_gone_ends_its_client()


def check_a_client_goes_on_while_somebody_waits(wait: Callable[[Result], Any]) -> None:
    """This holds even after its handle was dropped and the deadline of its calls has passed."""
    endpoints = Scripted()
    handle = unanswered(endpoints, 0.001)
    result, thread = handle.put.remote("k", 1), thread_of(handle)
    outcomes: SimpleQueue[Any] = SimpleQueue()
    waiter = threading.Thread(target=lambda: outcomes.put(outcome_of(lambda: wait(result))), daemon=True)
    waiter.start()
    while not result._packet.waiter_count:
        assert waiter.is_alive()
    del handle
    gc.collect()
    for _ in range(50):  # each is tried again after 2 ms and more
        endpoints.calls.get(timeout=WAIT_TIMEOUT).fail()
    endpoints.calls.get(timeout=WAIT_TIMEOUT).done(reply(Status.OK, SESSION.to_bytes(8, "little")))
    endpoints.calls.get(timeout=WAIT_TIMEOUT).ok()
    assert outcomes.get(timeout=WAIT_TIMEOUT) == "k"
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()


def outcome_of(call: Callable[[], Any]) -> Any:
    try:
        return call()
    except Exception as error:
        return error


def wait_in_a_thread(result: Result) -> Any:
    return result.result(timeout=WAIT_TIMEOUT)


def wait_in_an_event_loop(result: Result) -> Any:
    async def wait() -> Any:
        return await Result(result._packet, result._position, WAIT_TIMEOUT)

    return asyncio.run(wait())


@pytest.mark.parametrize("wait", [wait_in_a_thread, wait_in_an_event_loop])
def test_client_of_a_dropped_handle_keeps_retrying_while_a_caller_waits(wait: Callable[[Result], Any]) -> None:
    check_a_client_goes_on_while_somebody_waits(wait)


def check_a_coroutine_that_gave_up_is_not_waited_for() -> None:
    handle = unanswered(Scripted(react=Call.fail), 0.05)
    result, thread = handle.put.remote("k", 1), thread_of(handle)

    async def give_up() -> None:
        waiter = asyncio.ensure_future(wait_long())
        await asyncio.sleep(0)  # it waits now
        assert result._packet.waiter_count == 1
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter

    async def wait_long() -> None:
        await Result(result._packet, result._position, float("inf"))

    asyncio.run(give_up())
    assert result._packet.waiter_count == 0
    del handle
    gc.collect()
    thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()


def test_cancelled_coroutine_does_not_keep_the_client_alive() -> None:
    check_a_coroutine_that_gave_up_is_not_waited_for()


@pytest.mark.parametrize(
    "wrong", [{"read": "quick"}, {"read": "stale"}, {"read": "lease", "max_staleness_s": 1}, {"max_staleness_s": 0}]
)
def test_invalid_read_consistency_options_are_rejected(handle: Handle, wrong: dict[str, Any]) -> None:
    with pytest.raises(BadConfiguration, match=r"read must be one of|max_staleness_s"):
        handle.options(**wrong)
