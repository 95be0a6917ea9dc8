from rayraft.cli.backup import _restored_until
from rayraft.ray.admin.cluster import Found, Origin

NINE = 1608800400.0


def restored(until: float | None) -> Found:
    return Found(Origin.RESTORED, {}, {}, restored_until=until)


def test_restore_output_shows_the_time_that_each_shard_reached() -> None:
    assert _restored_until({0: restored(NINE), 1: restored(NINE - 60)}, NINE).splitlines()[1:] == [
        "  shard 0 as of 2020-12-24 09:00:00 UTC",
        "  shard 1 as of 2020-12-24 08:59:00 UTC, where the archive ends (requested: 2020-12-24 09:00:00 UTC)",
    ]


def test_restore_from_a_backup_prints_no_restore_time() -> None:
    assert _restored_until({0: restored(None)}, None) == ""
