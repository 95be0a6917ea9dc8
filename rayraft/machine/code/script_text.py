"""Choose the statements of a script that are stored with its class. The rest may hold secrets.

They are those that define the classes and variables which the class uses. `rayraft.machine.code.fingerprint` compares
them, so that a value such as ``STARTED = time.time()`` does not count as an edit. Of what they depend on, only
hashes are stored.
"""

import ast
from collections.abc import Collection

from rayraft.machine.code.declarations import FUNCTION_STATEMENTS, SCRIPT_INPUTS, inputs_hash, names_defined_by
from rayraft.machine.code.modules import MAIN_MODULE, Source, collect_module_sources, modules_imported_by


def stored_text(names: Collection[str], script: Source) -> str:
    """Return the text to store for a script whose class uses these ``names``."""
    text = script.text or ""
    sources = collect_module_sources(modules_imported_by(text, MAIN_MODULE, package=False)) | {MAIN_MODULE: script}
    inputs = {name: inputs_hash(MAIN_MODULE, name, sources) for name in sorted(names)}
    return f"{_statements_defining(names, text)}\n{SCRIPT_INPUTS} = {inputs}"


def _statements_defining(names: Collection[str], script: str) -> str:
    """Return the top-level statements that define these classes and variables, and the functions that they name."""
    try:
        body = ast.parse(script).body
    except SyntaxError, ValueError:  # the file was edited since it ran
        return ""
    kept = [
        each
        for each in body
        if not isinstance(each, FUNCTION_STATEMENTS) and not names_defined_by(each).isdisjoint(names)
    ]
    named = {node.id for statement in kept for node in ast.walk(statement) if isinstance(node, ast.Name)}
    kept += [each for each in body if isinstance(each, FUNCTION_STATEMENTS) and each.name in named]
    kept += [each for each in body if isinstance(each, ast.ImportFrom)]  # they tell where a variable comes from
    return ast.unparse(ast.Module([each for each in body if each in kept]))
