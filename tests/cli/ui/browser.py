"""The page as a browser shows it."""

import itertools
import json
import select
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support import until

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
ALONE = ("quic", "background-networking", "component-update", "sync", "extensions", "default-apps")
OPTIONS = ("--headless=new", "--no-sandbox", "--no-first-run", *(f"--disable-{each}" for each in ("gpu", *ALONE)))
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27}
LOCATE = """(label, beside) => {
  const isBeside = each => [...each.closest("tr")?.cells ?? []].some(cell => cell.innerText === beside);
  const found = [...document.querySelectorAll("button")]
    .find(each => each.innerText.startsWith(label) && (!beside || isBeside(each)));
  found?.scrollIntoView({block: "nearest"});
  const box = found?.getBoundingClientRect();
  return box && [box.x + box.width / 2, box.y + box.height / 2];
}"""


def shown(url: str, profile: Path, milliseconds: int = 3000) -> str:
    """Return the document as it is so long after it was opened. ``profile`` is a directory for the browser."""
    if CHROMIUM is None:
        pytest.skip("needs chromium (Debian: chromium)")
    command = [CHROMIUM, *OPTIONS, f"--user-data-dir={profile}", f"--virtual-time-budget={milliseconds}"]
    return subprocess.run([*command, "--dump-dom", url], text=True, capture_output=True, timeout=120).stdout


class Browser:
    """One tab that gets real mouse and key events, through the DevTools protocol on a pipe."""

    def __init__(self, profile: Path) -> None:
        if CHROMIUM is None:
            pytest.skip("needs chromium (Debian: chromium)")
        command = [CHROMIUM, *OPTIONS, f"--user-data-dir={profile}", "--remote-debugging-pipe"]
        piped = ["sh", "-c", 'exec "$@" 3<&0 4>&1 >/dev/null 2>&1', "sh", *command]
        self._process = subprocess.Popen(piped, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._ids, self._received = itertools.count(1), b""
        self._session: dict[str, str] = {}
        self.questions: list[str] = []  # what the page has asked since it was opened
        self.agrees = True
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", **target, flatten=True)
        self.call("Page.enable")
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)

    def close(self) -> None:
        self._send("Browser.close")
        self._process.communicate(timeout=60)

    def _send(self, method: str, **params: Any) -> int:
        message = {"id": next(self._ids), "method": method, "params": params, **self._session}
        self._process.stdin.write(json.dumps(message).encode() + b"\0")
        return message["id"]

    def call(self, method: str, **params: Any) -> Any:
        id = self._send(method, **params)
        while True:
            while b"\0" not in self._received:
                assert select.select([self._process.stdout], [], [], 120)[0], f"no answer to {method}"
                data = self._process.stdout.read(1 << 16)
                assert data, "the browser has exited"
                self._received += data
            text, _, self._received = self._received.partition(b"\0")
            message = json.loads(text)
            if message.get("method") == "Page.javascriptDialogOpening":
                self.questions.append(message["params"]["message"])
                self._send("Page.handleJavaScriptDialog", accept=self.agrees)
            elif message.get("id") == id:
                assert "error" not in message, message
                return message["result"]

    def open(self, url: str, width: int = 1280, height: int = 900) -> None:
        self.questions, self.agrees = [], True
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.point_at(0, 0)
        self.call("Page.navigate", url=url)
        self.wait_for("live, ")

    def evaluate(self, script: str) -> Any:
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def text(self, selector: str = "body") -> str:
        return self.evaluate(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''")

    def wait_for(self, text: str, selector: str = "body") -> None:
        until(lambda: text in self.text(selector))

    def locate(self, label: str, beside: str = "") -> list[float]:
        """Scroll to the button with this label, in the row that has the cell ``beside``, and return its center."""
        return until(lambda: self.evaluate(f"({LOCATE})(...{json.dumps([label, beside])})"))

    def row_at(self, x: float, y: float) -> str:
        return self.evaluate(f"document.elementFromPoint({x}, {y}).closest('tr')?.innerText ?? ''")

    def point_at(self, x: float, y: float) -> None:
        self.call("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)

    def click(self, x: float, y: float) -> None:
        self.point_at(x, y)
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def press(self, key: str) -> None:
        code = KEY_CODES[key]
        text = "\r" if key == "Enter" else ""
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, text=text)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def tab_to(self, label: str) -> None:
        for _ in range(30):
            self.press("Tab")
            if self.text(":focus") == label:
                return
        pytest.fail(f"the Tab key does not reach {label}")
