"""Writes a copy of a member's policy that is tightened to the differential privacy which a charter demands.

The policy is the file that labels a member's data sets and states their permitted uses. The charter is the run's rules.
"""

from pathlib import Path

import tomli_w
from msgspec.structs import replace

from peers.data.choice import DataSelection
from swarm.charter import manifest
from swarm.errors import PolicyError
from swarm.sovereignty.dispatch import protections_of
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.policy import DpRules, Unit
from swarm.sovereignty.uses import Privacy
from swarm.storage.disk import replace_file
from swarm.versioning import serialization

BATCH_EXAMPLES = 64
"""The default number of examples in a step. A smaller batch would drown in noise."""
PLANNED_EXAMPLES = 3072
"""`tapestry found` chooses the noise for a member with this many examples. With fewer, the budget runs out early."""


def write_policy(
    path: Path, choice: DataSelection, charter: manifest.Charter, spent_unit: Unit | None = None
) -> DpRules:
    """Write a policy under which all trained data is differentially private, and return its `[dp]` rules.

    If the member's policy has its own `[dp]` table, that is used, with the lower of its budget and the charter's. The
    member's own file is not changed.

    Args:
        spent_unit: The unit in which the peer has already spent privacy. It stays the default, whatever the files are.

    Raises:
        PolicyError: A data set demands a protection that the run does not give.
        StateError: The file cannot be written.
    """
    rules = choice.rules
    privacy = charter.privacy
    formats = (format_of(file.path.name) for file in choice.trained)
    has_rows = any(file_format.has_rows for file_format in formats if file_format)
    dp = rules.dp
    if dp is None:
        dp = DpRules(
            epsilon=privacy.epsilon,
            noise_multiplier=privacy.noise_multiplier,
            max_grad_norm=1.0,
            unit=spent_unit or ("document" if has_rows else "sequence"),
            batch_size=BATCH_EXAMPLES,
        )
    dp = replace(dp, epsilon=min(dp.epsilon, privacy.epsilon))

    # A data set names only one protection, which is about to be replaced by differential privacy. So the run must
    # give the original one anyway. `LICENCE` asks for no protection.
    trained = {file.dataset for file in choice.trained}
    for dataset in trained:
        if dataset.privacy not in {Privacy.LICENCE, Privacy.DP, *protections_of(charter)}:
            raise PolicyError(
                f"{rules.origin} demands {dataset.privacy} for {dataset.name}, which this run does not give"
            )
    # Data under differential privacy yields no quality votes (`restrictions_of`), whatever its other keys say.
    datasets = [
        replace(dataset, privacy=Privacy.DP, votes=False) if dataset in trained else dataset
        for dataset in rules.datasets
    ]

    tables = {
        "version": rules.version,
        "isolation": rules.isolation,
        "figures_to": rules.figures_to,
        "dp": dp,
        "dataset": datasets,
    }
    replace_file(path, [tomli_w.dumps(serialization.to_builtins(tables)).encode()], mode=0o600)
    return dp
