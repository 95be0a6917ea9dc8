"""Call a node operation that is not a method of the frozen actor class."""

from typing import Any

from rayraft.ray.process.hosting.handle import HostedNode


def call_node(node: Any, operation: str, *arguments: Any) -> Any:
    """Call a public method of `NodeService` through the handle ``node``, and return the object reference.

    This reaches the code that the process runs, whichever version created its actor. For an operation that the
    previous release lacks, first check `NodeReport.protocol` (`rayraft.ray.wire`).
    """
    if isinstance(node, HostedNode):
        return getattr(node, operation).remote(*arguments)
    return node.__ray_call__.remote(lambda actor, *values: getattr(actor.service, operation)(*values), *arguments)
