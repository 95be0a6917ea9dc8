"""The checks at the end of a chaos run. A check that fails to complete is unfinished, which is not a violation."""

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Any, Final

from rayraft.errors import RayraftError
from rayraft.lab.chaos import admin
from rayraft.lab.chaos.group import Group, Verdict
from rayraft.lab.chaos.testbed.machines import BedError
from rayraft.lab.chaos.work import find_worker_violations, finish_work
from rayraft.ray.admin.deadlines import deadline, deadline_expired, seconds_left

FINAL_STATE = "final state"
HISTORY = "history"
REPLICAS = "replicas"
ARCHIVE = "archive"
BLOCKS = "blocks"
WORK = "work"
PROGRESS_SECONDS: Final = 10.0
HISTORY_SECONDS: Final = 10.0  # kept for the history if the final state cannot be read


@dataclass(slots=True)
class Findings:
    """What the checks have found. An unfinished check keeps the violations that it found until then."""

    verdict: Verdict = field(init=False)
    digests: dict[int, dict[int, tuple[int, str]]] = field(default_factory=dict)  # by shard and node
    archive_errors: list[str] = field(default_factory=list)
    damaged_blocks: list[str] = field(default_factory=list)
    wrong_work: list[str] = field(default_factory=list)
    unfinished: dict[str, str] = field(default_factory=dict)  # the reason, by check


class FinalCheck:
    """Runs the checks within the current deadline, and reports its progress. The clients must have stopped."""

    def __init__(self, group: Group, has_workers: bool, say: Callable[[str], None]) -> None:
        self._group, self._has_workers, self._say = group, has_workers, say
        self._findings = Findings()
        self._running: dict[str, str] = {}  # the current step, by check

    def run(self) -> Findings:
        jobs = [self._check_object, *([self._check_work] if self._has_workers else [])]
        with ThreadPoolExecutor(len(jobs)) as pool:  # the work mostly waits for leases to expire
            futures = [pool.submit(copy_context().run, job) for job in jobs]
            try:
                while wait(futures, PROGRESS_SECONDS).not_done:
                    left = f", {seconds_left():.0f} s left" if seconds_left() < float("inf") else ""
                    self._say(f"still checking: {'; '.join(self._running.copy().values())}{left}")
            except BaseException:  # after Ctrl-C, the pool would wait for the drivers
                self._group.machines.close()
                raise
        for future in futures:
            future.result()
        return self._findings

    @contextlib.contextmanager
    def _check(self, name: str) -> Iterator[None]:
        self._running[name], began = name, time.monotonic()
        try:
            yield
        except (BedError, RayraftError) as error:
            reason = "the time ran out" if deadline_expired() else f"{type(error).__name__}: {error}"
            step = self._running[name].removeprefix(name).strip()
            self._findings.unfinished[name] = f"{reason} {step}".strip()
            self._say(f"{name}: unfinished")
        else:
            self._say(f"{name}: checked in {time.monotonic() - began:.1f} s")
        finally:
            del self._running[name]

    def _check_object(self) -> None:
        group, findings = self._group, self._findings
        with group.one_driver():
            final: dict[str, Any] | None = None
            begun = time.monotonic()
            with self._check(FINAL_STATE), deadline(seconds_left() - HISTORY_SECONDS):
                final = group.order(admin.read_final_state)
            with self._check(HISTORY):
                findings.verdict = group.check_history(final, begun)
                if undecided := findings.verdict.history.undecided_keys:
                    raise BedError(f"the search reached its limits on {len(undecided)} keys")
            with self._check(REPLICAS):
                findings.digests = group.order(admin.digests)
            if group.archive is not None:
                with self._check(ARCHIVE):
                    copy = group.machines.shared / "restored"
                    findings.archive_errors += group.order(admin.find_archive_damage, group.archive)
                    self._running[ARCHIVE] = f"{ARCHIVE} (restoring it)"
                    findings.archive_errors += group.order(
                        admin.compare_restored_copy, group.archive, copy, group.on_disk
                    )
            if group.on_disk:
                with self._check(BLOCKS):
                    for replica in range(group.nodes):
                        self._running[BLOCKS] = f"{BLOCKS} (replica {replica + 1} of {group.nodes})"
                        findings.damaged_blocks += group.order(admin.find_damaged_blocks, replica)

    def _check_work(self) -> None:
        group, remaining = self._group, None
        with self._check(WORK):
            remaining = group.order(finish_work)
        group.poll()
        self._findings.wrong_work = find_worker_violations(group.worked, remaining)
