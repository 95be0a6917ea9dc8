"""The differential test of a workflow together with its children, while an operator intervenes."""
