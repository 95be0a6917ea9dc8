"""`decide_start` in every combination of disks, archive, manifest and arguments.

The properties are stated over a `World`, which names what has happened, and not over the facts that encode it.
"""

import inspect
from collections.abc import Callable, Iterator
from itertools import combinations_with_replacement, product
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from rayraft.archive import start_decision
from rayraft.archive.records import RecordHeader, RecordKind
from rayraft.archive.start_decision import MemberDisk, Refusal, StartAction, StartFacts, decide_start
from rayraft.machine.sharding.manifest import ObjectManifest, Phase
from rayraft.raft.types import Configuration
from rayraft.sharding.startup import OpenedShard, _may_bootstrap

pytestmark = pytest.mark.long

HEAD = RecordHeader(
    number=9,
    kind=RecordKind.NOTE,
    group="g",
    epoch=2,
    cluster_id="own",
    ancestors=("old",),
    time=0,
    lease=15,
    last_term=3,
    last_index=20,
)
ARCHIVES = {  # the newest record and its age
    "none": (None, 0),
    "live": (HEAD, 15),
    "abandoned": (HEAD, 16),
    "released": (replace(HEAD, lease=0), 0),
    "retired": (replace(HEAD, lease=0, is_retired=True), 0),
}
DISKS = {
    "missing": None,
    "intact": MemberDisk(0, "own", log_end=(4, 21)),
    "ahead": MemberDisk(0, "own", log_end=(4, 22)),
    "damaged": MemberDisk(0, "own", is_damaged=True),
    "unidentified": MemberDisk(0, None, is_damaged=True),
    "old": MemberDisk(0, "old"),
    "superseded": MemberDisk(0, "own", is_superseded=True),
    "foreign": MemberDisk(0, "other"),
}


class World(NamedTuple):
    disks: tuple[str, ...]  # one per voter
    archive: str
    phase: Phase | None  # of the manifest that lists this shard, if any
    lacks_shard_archive: bool
    has_existed: bool
    is_import: bool
    create: bool
    takeover: bool

    def has(self, *states: str) -> int:
        return sum(map(self.disks.count, states))

    def facts(self) -> StartFacts:
        voters = tuple(range(1, len(self.disks) + 1))
        disks = [disk._replace(node=node) for node in voters if (disk := DISKS[self.disks[node - 1]])]
        head, age = ARCHIVES[self.archive]
        flags = {name: getattr(self, name) for name in self._fields[3:]}
        if self.phase is not None:
            manifest = ObjectManifest(revision=1, object_id="object", phase=self.phase, shard_ids=("", ""))
            flags["is_listed"] = not _may_bootstrap(manifest, OpenedShard())
        return StartFacts(disks, Configuration(voters), head=head, head_age=age, **flags)


def worlds() -> Iterator[World]:
    groups = [each for size in (1, 2, 3) for each in combinations_with_replacement(DISKS, size)]
    groups += combinations_with_replacement(("missing", "intact", "damaged"), 5)
    return map(World._make, product(groups, ARCHIVES, (None, *Phase), *[(False, True)] * 5))


def violations(world: World, decision: str) -> list[str]:
    is_blank, has_archive = world.has("missing") == len(world.disks), world.archive != "none"
    readable, damaged = world.has("intact", "ahead"), world.has("damaged", "unidentified")
    has_majority, is_refused = 2 * readable > len(world.disks), decision in Refusal.__members__
    is_own_start = not world.is_import and not world.has("foreign")
    is_new = world.create and not world.has_existed and world.phase in (None, Phase.CREATING)
    gives_up_disks = decision in ("RESTORE", "AWAIT_WRITER")
    is_automatic = gives_up_disks and not world.takeover
    may_be_ahead = damaged or world.has("ahead") or (readable and world.archive != "released")
    needs_archive = is_own_start and has_archive and not has_majority
    is_archive_whole = world.archive != "retired" and not world.lacks_shard_archive
    properties = {  # if the first holds, so must the second
        "nothing is overwritten": (decision == "BOOTSTRAP", is_blank and not has_archive),
        "only a new group starts empty": (decision == "BOOTSTRAP", is_new or world.is_import),
        "an import is never ignored": (world.is_import, decision == "BOOTSTRAP" or is_refused),
        "foreign disks are left alone": (has_archive and world.has("foreign"), is_refused),
        "old disks never serve": (decision == "RESUME" and has_archive, readable),
        "a restore needs an archive": (gives_up_disks, has_archive),
        "no tail is lost without consent": (is_automatic, not may_be_ahead),
        "a partial archive needs consent": (is_automatic, is_archive_whole),
        "fencing needs consent": (is_automatic, (decision == "AWAIT_WRITER") == (world.archive == "live")),
        "a new group starts": (is_blank and not has_archive and (is_new or world.is_import), decision == "BOOTSTRAP"),
        "a majority resumes": (is_own_start and has_majority, decision == "RESUME"),
        "a takeover restores": (needs_archive and world.takeover, decision == "RESTORE"),
        "a complete archive is used": (needs_archive and is_archive_whole and not may_be_ahead, gives_up_disks),
        "damage offers the archive": (
            needs_archive and is_archive_whole and damaged,
            decision in ("RESTORE", "DAMAGED_DISKS"),
        ),
    }
    return [name for name, (premise, conclusion) in properties.items() if premise and not conclusion]


def test_every_decision_has_all_properties() -> None:
    seen = set()
    for world in worlds():
        seen.add(decision := decide_start(world.facts()))
        assert not violations(world, decision.name), (world, decision)
    assert seen == {*StartAction, *Refusal}


def mutant(original: str, replacement: str) -> Callable[[StartFacts], Any]:
    source = inspect.getsource(start_decision)
    assert source.count(original) == 1
    namespace: dict[str, Any] = {"__name__": __name__}
    exec(source.replace(original, replacement), namespace)
    decide: Callable[[StartFacts], Any] = namespace["decide_start"]
    return decide


@pytest.mark.parametrize(
    ("original", "replacement", "violated"),
    [
        ("if facts.disks else", "if False else", "nothing is overwritten"),
        ("if facts.disks:", "if any(disk.cluster_id for disk in facts.disks):", "nothing is overwritten"),
        ("facts.is_listed", "False", "only a new group starts empty"),
        ("facts.has_existed", "False", "only a new group starts empty"),
        ("facts.create", "True", "only a new group starts empty"),
        ("facts.create", "False", "a new group starts"),
        ("facts.is_import", "False", "an import is never ignored"),
        ("Lineage.FOREIGN in", "not facts.takeover and Lineage.FOREIGN in", "foreign disks are left alone"),
        ("lineages[disk] is Lineage.CURRENT", "True", "old disks never serve"),
        ("not disk.is_superseded", "True", "old disks never serve"),
        ("return Refusal.MISSING_DISKS", "return StartAction.RESTORE", "a restore needs an archive"),
        ("not disk.is_damaged", "True", "damage offers the archive"),
        ("any(disk.is_damaged for disk in current)", "False", "no tail is lost without consent"),
        ("Lineage.CURRENT if", "Lineage.STALE if", "no tail is lost without consent"),
        ("head.lease or ", "", "no tail is lost without consent"),
        ("last_index + 1", "last_index + 2", "no tail is lost without consent"),
        ("last_index + 1", "last_index", "a complete archive is used"),
        ("head.is_retired", "False", "a partial archive needs consent"),
        ("facts.lacks_shard_archive", "False", "a partial archive needs consent"),
        ("facts.head_age", "facts.head_age + 1", "fencing needs consent"),
        ("if intact and", "if intact and not facts.takeover and", "a majority resumes"),
        ("is VoteResult.WON", "is not VoteResult.LOST", "a takeover restores"),
    ],
)
def test_planted_bug_violates_a_property(original: str, replacement: str, violated: str) -> None:
    decide = mutant(original, replacement)
    assert any(violated in violations(world, decide(world.facts()).name) for world in worlds())
