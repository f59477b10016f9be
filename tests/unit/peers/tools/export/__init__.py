"""`tapestry export`, `sample` and `eval` without a network."""
