"""Result files of format 2 as `rayraft bench --json` wrote them, by name. Later versions must still read them."""

import json
import lzma
from pathlib import Path
from typing import Any

SAVED_RUNS: dict[str, Any] = json.loads(lzma.decompress(Path(__file__).with_suffix(".json.xz").read_bytes()))
