"""The class of a durable actor's state in format 1, which only the description of its owner names."""

import re


def class_in_description(description: str) -> str:
    """Return the name of the class, without its module, or "" if there is none."""
    match = re.match(r"the (\w+) actor \w+ \(process ", description)
    return match[1] if match else ""
