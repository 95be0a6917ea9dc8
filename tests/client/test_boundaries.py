"""Other modules inspect a handle through functions, and recognize a gateway by `Endpoints.gateway`."""

import re
from pathlib import Path

import rayraft

SOURCE = Path(rayraft.__file__).parent
HANDLE_FIELD = r"_(?:access|group|timeout_s|reads|fence|trace)\b"


def files_matching(pattern: str) -> set[str]:
    paths = (path for path in SOURCE.rglob("*.py") if re.search(pattern, path.read_text(encoding="utf-8")))
    return {path.relative_to(SOURCE).as_posix() for path in paths}


def test_only_the_handle_module_reads_the_private_attributes_of_a_handle() -> None:
    advice = "use client_of, supports or another function of rayraft.client.handle"
    assert files_matching(rf"\.(?<!self\.){HANDLE_FIELD}") == {"client/handle.py"}, advice
    assert not files_matching(rf'attr\(.*, "{HANDLE_FIELD}'), advice


def test_no_module_detects_a_gateway_by_its_class_or_by_probing_for_attributes() -> None:
    assert not files_matching(r"isinstance\(.*\b(?:GatewayEndpoints|RemoteGroup)\b"), "use Client.gateway"
    assert not files_matching(r'attr\(.*, "(?:gateway|python|outage)"'), "use Client.gateway"
