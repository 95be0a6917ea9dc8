"""Choose the statements of a script that are stored with its class. The rest may hold secrets.

They are those that define the classes and variables which the class uses. `rayraft.machine.code.fingerprint` compares
them, so that a value such as ``STARTED = time.time()`` does not count as an edit.
"""

import ast
from collections.abc import Collection

from rayraft.machine.code.fingerprint import names_defined_by

_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef


def statements_defining(names: Collection[str], script: str) -> str:
    """Return the top-level statements that define these classes and variables, and the functions that they name."""
    try:
        body = ast.parse(script).body
    except SyntaxError, ValueError:  # the file was edited since it ran
        return ""
    kept = [each for each in body if not isinstance(each, _FUNCTIONS) and not names_defined_by(each).isdisjoint(names)]
    named = {node.id for statement in kept for node in ast.walk(statement) if isinstance(node, ast.Name)}
    kept += [each for each in body if isinstance(each, _FUNCTIONS) and each.name in named]
    kept += [each for each in body if isinstance(each, ast.ImportFrom)]  # they tell where a variable comes from
    return ast.unparse(ast.Module([each for each in body if each in kept]))
