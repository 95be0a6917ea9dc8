"""The pages that only the site has: the README, the interface, made of the docstrings, and all commands."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import commands  # beside this file: mkdocs finds it there
from mkdocs.structure.files import File, Files

README = Path(__file__).parents[1] / "README.md"
STEPS = re.compile(
    r'<span class="n">Steps</span><span class="p">\[</span>(.*?)<span class="p">(\]*)\]</span>(?=\n|</code>)'
)
INTERFACE = {
    "Groups": ["start", "connect", "restore", "forget", "Cluster"],
    "Calls": ["Handle", "Batch", "Result"],
    "Classes": [
        *("command", "query", "now", "after", "after_end", "cancel", "emit", "new_token"),
        *("by_key", "formerly", "check_determinism", "Replicated", "KeyValue", "iterate"),
    ],
    "Locks, queues and watches": [
        *("Coordinator", "Lock", "Semaphore", "Election", "Queue", "Progress", "Barrier", "Latch"),
        *("watch", "transaction", "this_process"),
    ],
    "Durable workflows": [
        *("Flow", "step", "wait", "as_completed", "wait_first", "this_step", "sleep", "receive"),
        *("continue_as_new", "Flows", "Schedule"),
    ],
    "Testing": ["testing.Sandbox"],
    "Measuring": ["benchmark"],
    "What functions return": ["BackupHeader", "Held", "Leader", "Job", "Part", "Failure", "Watch", "Change", "Trace"],
}


def on_files(files: Files, config: Any) -> Files:
    first = README.read_text().replace("](docs/", "](")
    files.append(File.generated(config, "index.md", content=first))
    files.append(File.generated(config, "interface.md", content=interface()))
    files.append(File.generated(config, "commands.md", content=commands.page()))
    return files


def on_page_content(html: str, page: Any, config: Any, files: Files) -> str:
    """Show what a method for threads and coroutines returns, not the steps that its source yields on the way."""
    return STEPS.sub(r'\1<span class="p">\2</span>', html) if page.file.src_uri == "interface.md" else html


def interface() -> str:
    text = [
        "# Interface",
        "All of it is in `rayraft`. [Settings](settings.md) and [errors](errors.md) have pages of their own.",
    ]
    for title, names in INTERFACE.items():
        text += [f"## {title}", *(f"::: rayraft.{name}" for name in names)]
    return "\n\n".join(text) + "\n"
