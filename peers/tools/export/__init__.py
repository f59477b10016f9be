"""Takes the Shared Base out of a run: `tapestry export`, `sample` and `eval`."""
