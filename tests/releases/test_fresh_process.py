"""A sample of each class opens in a process that has opened nothing else, as in a node that has just started.

In the tests' own process, an earlier test may have imported a module that a snapshot only looks up, which hides a
fault.
"""

from pathlib import Path

import pytest

from tests.releases.support import Sample, samples
from tests.support import run

pytestmark = pytest.mark.long
BY_ID = {each.id: each for each in samples()}
ONE_OF_EACH_CLASS = (
    "571d4df/board",
    "571d4df/coordination",
    "571d4df/diary-snapshot",
    "571d4df/keyvalue-snapshot",
    "571d4df/later",
    "571d4df/ledger-snapshot",
    "571d4df/shop-snapshot",
    "571d4df/skipped",
    "571d4df/weights-snapshot",
    "4e3924d/desk",
)


def test_no_stored_class_is_left_out() -> None:
    classes = {name: each.values[0].found["class"] for name, each in BY_ID.items()}
    assert {classes[name] for name in ONE_OF_EACH_CLASS} == set(classes.values())


@pytest.mark.parametrize("sample", [BY_ID[name] for name in ONE_OF_EACH_CLASS])
def test_stored_group_has_the_same_answers_and_digests(sample: Sample, tmp_path: Path) -> None:
    run(f"""
        from pathlib import Path
        from pytest import MonkeyPatch
        from tests.releases.support import Sample, StoredGroup, users_code

        sample = Sample(Path({str(sample.path)!r}), {sample.found!r})
        group = StoredGroup(sample.unpack(Path({str(tmp_path)!r})), users_code(sample, MonkeyPatch()))
        group.catch_up()
        answers = group.answers(sample.found["answers"])
        assert answers == [answer for *_, answer in sample.found["answers"]], answers
        digests = {{str(node): each.machine.digests.of_object().hex() for node, each in group.replicas.items()}}
        assert digests == sample.found["digests"], digests
        group.close()
        """)


def test_state_on_disk_has_the_same_answers_and_digest(tmp_path: Path) -> None:
    run(f"""
        from pathlib import Path
        from tests.releases.calls import HERE, PROGRAMS, shown
        from tests.releases.test_disk_and_archive import opened, unpack

        sys.path.insert(0, str(PROGRAMS / "crawl"))
        from crawl import Crawl

        place = Path({str(tmp_path)!r})
        expected = unpack(HERE / "571d4df" / "crawl.txz", place)
        with opened(place / "data", (Crawl, (), {{}})) as crawl:
            assert shown(crawl.ask("everything")) == expected["everything"]
            assert crawl[1].machine.digests.of_object().hex() == expected["digest"]
        """)


def test_store_on_disk_has_the_same_keys_and_digest(tmp_path: Path) -> None:
    run(f"""
        from pathlib import Path
        import rayraft
        from tests.releases.calls import HERE
        from tests.releases.test_disk_and_archive import opened, unpack

        place = Path({str(tmp_path)!r})
        expected = unpack(HERE / "571d4df" / "expiring.txz", place)
        with opened(place / "data", (rayraft.DiskKeyValue, (), {{}})) as store:
            assert store.ask("count") == expected["count"]
            assert store[1].machine.digests.of_object().hex() == expected["digest"]
        """)


def test_subclass_of_a_built_in_class_keeps_its_own_attributes() -> None:
    run("""
        import lzma
        from tests.machine.support import restored, run
        from tests.releases.calls import HERE
        from tests.releases.subclass import SAMPLE_NAME, Counted

        machine = restored(Counted, lzma.decompress((HERE / "163748d" / SAMPLE_NAME).read_bytes()))
        assert run(machine, "write", "b") == 2
        """)
