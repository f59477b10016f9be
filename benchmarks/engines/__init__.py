"""The engines under test, as workers: ours in several forms, and its competitors."""
