"""The time from `tapestry join` to the first step, beside a bare script."""
