"""What a user sees of a command's output and of a refusal."""

import logging
import traceback

import pytest

import rayraft
from rayraft.testing import Sandbox

log = logging.getLogger("shop")


class Shop:
    def sell(self, item: str) -> bool:
        print("sold", item)
        log.info("logged %s", item)
        return log.isEnabledFor(logging.INFO)

    def complain(self) -> None:
        logging.getLogger("rayraft").warning("about this node")

    @rayraft.query
    def look(self) -> None:
        print("looked")


def test_a_replay_repeats_no_output(capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "shop")
    with Sandbox() as sandbox:
        shop = sandbox.start(Shop)
        assert shop.sell("tea")
        sandbox.restart()
        shop.look()
        assert shop.sell("jam")
    assert capsys.readouterr().out.splitlines() == ["sold tea", "looked", "sold jam"]
    assert [each.getMessage() for each in caplog.records if each.name == "shop"] == ["logged tea", "logged jam"]


def test_a_replay_keeps_the_messages_of_rayraft(caplog: pytest.LogCaptureFixture) -> None:
    with Sandbox() as sandbox:
        sandbox.start(Shop).complain()
        assert caplog.messages.count("about this node") == 1
    assert caplog.messages.count("about this node") > 1


def frames_of(error: BaseException) -> list[str]:
    return [frame.filename for frame in traceback.extract_tb(error.__traceback__)]


def test_a_refusal_shows_only_the_frames_of_the_user(sandbox: Sandbox) -> None:
    with pytest.raises(rayraft.BadConfiguration) as caught:
        sandbox.start(Shop).options(read="sometimes")
    assert frames_of(caught.value) == [__file__]


def test_an_unexpected_error_keeps_its_whole_traceback(sandbox: Sandbox) -> None:
    with pytest.raises(TypeError) as caught:
        sandbox.start(Shop).options(unknown=1)
    assert len(frames_of(caught.value)) > 1


def test_a_refused_call_shows_only_the_frames_of_the_user(sandbox: Sandbox) -> None:
    with pytest.raises(rayraft.BadCall) as caught:
        sandbox.start(Shop).sell(each for each in "tea")
    assert frames_of(caught.value) == [__file__]
    assert len("".join(traceback.format_exception(caught.value)).splitlines()) <= 25
