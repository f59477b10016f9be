"""Tests of `peers.tools.exit`, which writes the archive that a member takes home when it leaves a run."""
