"""Names the simulations that keep rules which `tapestry found` no longer writes, so that they stay few."""

from pathlib import Path

SIMULATED = Path(__file__).parent
LEGACY_RULES_BY_FILE = {
    # These files use only old rules.
    "chaos/schedules/legacy.py": "random schedules under the rules of earlier releases",
    "chaos/test_checked_means.py": "the check by inner products",
    "chaos/test_secure_sums.py": "secure sums without groups",
    "features/test_unequal_speeds.py": "rounds that are due after a number of tokens",
    # These have a few such cases.
    "chaos/test_founders_restart.py": "restarts from before 0.10",
    "chaos/test_partitions.py": "the quorum `available`",
    "chaos/test_rare_timings.py": "faults that were found under old rules",
    "chaos/test_unequal_speeds.py": "the quorum `available`",
    "faulty/test_forks.py": "the quorum `available`",
    "features/test_observed_chain.py": "the quorum `available`",
    "features/test_proposals.py": "runs of 0.10 that adopt today's rules",
    "features/test_rekey.py": "members of 0.10, who have no recovery key",
    "features/test_retraining.py": "runs of 0.10, which cannot record a withdrawal",
    "features/test_rollback_holders.py": "peers of 0.10 behind NAT",
    "features/test_scoreboard.py": "peers of 0.10, which cannot read scores",
    "features/test_steering_all_run_kinds.py": "peers from before 0.10",
    "features/test_undo.py": "runs from before 0.10, whose final model gets no score",
    "features/test_withdrawing.py": "runs of 0.10, which cannot record a withdrawal",
}


def test_only_the_named_simulations_use_legacy_charters() -> None:
    sources = {path: path.read_text(encoding="utf-8") for path in SIMULATED.rglob("*.py") if path != Path(__file__)}
    users = {path.relative_to(SIMULATED).as_posix() for path, source in sources.items() if "legacy_charters" in source}

    assert users == LEGACY_RULES_BY_FILE.keys()
