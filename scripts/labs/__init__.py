"""Lists and runs the labs of tests/lab/labs.toml. Only the standard library is used, so the list needs no set-up."""
