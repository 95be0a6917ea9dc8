"""Delay settings, the netem command, and the delay line's queue and switch. None of these tests needs root."""

import contextlib
import math
import socket
import struct
import threading
from collections.abc import Iterator

import pytest

from rayraft.errors import BadConfiguration
from rayraft.lab.chaos.testbed import delay_line
from rayraft.lab.chaos.testbed.delay import Delay, netem_command
from rayraft.lab.chaos.testbed.delay_line import Port, Switch


def test_single_delay_value_is_the_round_trip_between_any_two_machines() -> None:
    delay = Delay.parse("5")
    assert delay == Delay.parse(5)
    assert (delay.round_trip_ms(1, 2), delay.round_trip_ms(7, 3), delay.round_trip_ms(2, 2)) == (5, 5, 0)
    assert delay
    assert not Delay.parse("0,0")


def test_round_trip_between_two_machines_is_the_mean_of_their_delays() -> None:
    delay = Delay.parse("1, 1,0,40", 2)
    assert [delay.round_trip_ms(1, other) for other in (2, 3, 4)] == [1, 0.5, 20.5]
    assert [delay.outgoing_ms(i) for i in (1, 3, 4, 5)] == [(0.5, 0.5), (0, 0), (20, 1), (0.5, 0.5)]
    assert str(delay) == "1,1,0,40 ms round trip by machine, 2 ms jitter"
    delay.check(4)
    with pytest.raises(BadConfiguration, match="4 values for 3 machines"):
        delay.check(3)


@pytest.mark.parametrize(
    ("delay_ms", "jitter_ms", "message"),
    [
        *((text, 0, "round-trip time in milliseconds") for text in ("", "5ms", "1,,2")),
        *((text, 0, "between 0 and 1000") for text in ("-1", "1,1001", "nan", "inf")),
        (5, -1, "0 or more"),
        (5, math.nan, "0 or more"),
        (0, 1, "exceeds --delay-ms 0"),
    ],
)
def test_invalid_delay_or_jitter_is_rejected(delay_ms: str | float, jitter_ms: float, message: str) -> None:
    with pytest.raises(BadConfiguration, match=message):
        Delay.parse(delay_ms, jitter_ms)


def test_netem_command_applies_half_the_round_trip_in_each_direction() -> None:
    command = " ".join(netem_command("eth0", *Delay.parse(5, 0.5).outgoing_ms(1)))
    assert command == "tc qdisc add dev eth0 root netem limit 1000000 delay 2500us 250us rate 100gbit"


def test_jitter_varies_the_delay_within_its_bounds() -> None:
    port, delays = Port(-1, 5.0, 1.0), []
    for _ in range(200):
        port.push(b"frame", 100.0)
        delays.append(port.next_due - 100.0)
        port.pop()
    assert 4.0 <= min(delays) < 5.0 < max(delays) <= 6.0
    assert port.next_due == math.inf


def test_network_delay_emulator_drops_frames_when_its_queue_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delay_line, "MAX_QUEUED_BYTES", 2)
    port = Port(-1, 1.0, 0.0)
    for frame in (b"a", b"b", b"c"):
        port.push(frame, 0.0)
    assert port.pop() == b"a"
    port.push(b"d", 0.0)
    assert [port.pop(), port.pop()] == [b"b", b"d"]


@contextlib.contextmanager
def switch_with_cards(count: int) -> Iterator[list[socket.socket]]:
    """Run a switch with socket pairs in place of TAP devices. Card ``i`` has the MAC address ``mac(i)``."""
    with contextlib.ExitStack() as stack:
        control, theirs = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM))
        thread = threading.Thread(target=Switch(theirs).run, daemon=True)
        thread.start()
        cards = []
        for i in range(count):
            card, device = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM))
            socket.send_fds(control, [struct.pack("6sdd", mac(i), 0.005, 0.005)], [device.fileno()])
            control.recv(1)
            card.settimeout(20)
            cards.append(card)
        yield cards
        control.send(b"")
        thread.join()


def mac(i: int) -> bytes:
    return bytes([2, 0, 0, 0, 0, i])


def test_emulated_switch_delivers_frames_in_order_and_only_to_their_destination() -> None:
    frames = [bytes(10) + mac(1) + bytes([number]) for number in range(8)]
    unknown, broadcast = bytes(10) + mac(9), bytes(10) + b"\xff" * 6
    with switch_with_cards(3) as cards:
        for frame in (*frames, unknown, broadcast):
            cards[0].send(frame)
        assert [cards[1].recv(100) for _ in range(9)] == [*frames, broadcast]
        assert cards[2].recv(100) == broadcast
