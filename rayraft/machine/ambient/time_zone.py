"""Let a node's process use its group's time zone, so that local times are the same on every machine and in a replay.

A zone is its IANA name and its current POSIX rule, separated by a space. The rule serves where the name is unknown.
"""

import os
import time
from pathlib import Path

ZONE_DIRECTORY = Path("/usr/share/zoneinfo")
LOCAL_ZONE_FILE = "/etc/localtime"


def local_zone() -> str:
    """Return the zone that the C library gives this process."""
    setting = os.environ.get("TZ", LOCAL_ZONE_FILE).removeprefix(":")
    file = (ZONE_DIRECTORY / setting).resolve()
    if not file.is_file():
        is_rule = setting not in ("", LOCAL_ZONE_FILE)
        return f" {setting}" if is_rule else " UTC0"
    name = str(file).partition("/zoneinfo/")[2]
    rule = file.read_bytes().splitlines()[-1].decode(errors="replace")  # the footer of RFC 8536
    return f"{name} {rule}"


def use_zone(zone: str) -> None:
    """Switch this process to a result of `local_zone`. An empty one changes nothing."""
    if zone and zone != local_zone():
        name, _, rule = zone.partition(" ")
        os.environ["TZ"] = name if (ZONE_DIRECTORY / name).is_file() else rule
        time.tzset()
