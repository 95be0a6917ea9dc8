"""Only the transition methods of `Raft` change a node's role, term and vote."""

import ast
from pathlib import Path

import rayraft.raft

FIELDS = {"role", "term", "vote"}


def illegal_assignments(source: str) -> list[str]:
    """Return each assignment to a role, term or vote outside `Raft.__init__`, `Raft.become_*` and `Raft.grant_vote`."""
    tree, allowed = ast.parse(source), set[ast.AST]()
    for cls in (node for node in tree.body if isinstance(node, ast.ClassDef)):
        for method in (node for node in cls.body if isinstance(node, ast.FunctionDef)):
            if cls.name != "Raft":  # other classes may have their own fields with these names
                attributes = (node for node in ast.walk(method) if isinstance(node, ast.Attribute))
                allowed.update(node for node in attributes if ast.unparse(node.value) == "self")
            elif method.name in ("__init__", "grant_vote") or method.name.startswith("become_"):
                allowed.update(ast.walk(method))
    return [
        ast.unparse(node)
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr in FIELDS and node not in allowed
    ]


def test_only_transition_methods_assign_role_term_and_vote() -> None:
    files = sorted(Path(rayraft.raft.__file__).parent.glob("*.py"))
    assert files
    assert not {file.name: names for file in files if (names := illegal_assignments(file.read_text()))}


def test_role_term_or_vote_assignment_outside_transitions_is_detected() -> None:
    source = """
class Raft:
    def become_candidate(self): self.term += 1
    def tick(self): self.role = None
class Elections:
    def campaign(self, raft): self.term = self._raft.term, raft.vote = 1, 2
"""
    assert sorted(illegal_assignments(source)) == ["raft.vote", "self._raft.term", "self.role"]
