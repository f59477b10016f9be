"""Whole swarms under faults, in virtual time; `make chaos`, `sigkills`, `partitions` and `fulldisk` run longer ones."""
