"""Gets a model out of a run and uses it, for `tapestry export`, `tapestry sample` and `tapestry eval`."""
