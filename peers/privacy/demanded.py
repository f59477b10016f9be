"""Tightens a member's policy to the differential privacy that a charter demands. The member's own file stays."""

from pathlib import Path

import tomli_w
from msgspec.structs import replace

from peers.data.choice import DataSelection
from swarm.charter import manifest
from swarm.errors import PolicyError
from swarm.sovereignty.dispatch import protections_of
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.uses import Privacy
from swarm.storage.disk import replace_file
from swarm.versioning import serialization

BATCH_EXAMPLES = 64
"""A smaller batch would drown in noise."""
PLANNED_EXAMPLES = 3072
"""`found` chooses the noise for a member with so many. With fewer, the budget ends before the run."""


def write_policy(path: Path, choice: DataSelection, charter: manifest.Charter) -> DpRules:
    """A member's own `[dp]` table counts, with the lower of the two budgets. Raises TapestryError."""
    rules, privacy = choice.rules, charter.privacy
    has_rows = any(form.has_rows for file in choice.trained if (form := format_of(file.path.name)))
    dp = rules.dp or DpRules(
        epsilon=privacy.epsilon,
        noise_multiplier=privacy.noise_multiplier,
        max_grad_norm=1.0,
        unit="document" if has_rows else "sequence",
        batch_size=BATCH_EXAMPLES,
    )
    dp = replace(dp, epsilon=min(dp.epsilon, privacy.epsilon))
    trained = {file.dataset for file in choice.trained}
    for each in trained:  # a data set names one protection, and none may get lost
        if each.privacy not in {Privacy.LICENCE, Privacy.DP, *protections_of(charter)}:
            raise PolicyError(f"{rules.origin} demands {each.privacy} for {each.name}, which this run does not give")
    datasets = [replace(each, privacy=Privacy.DP, votes=False) if each in trained else each for each in rules.datasets]
    tables = {"version": rules.version, "isolation": rules.isolation, "figures_to": rules.figures_to}
    text = tomli_w.dumps(serialization.to_builtins(tables | {"dp": dp, "dataset": datasets}))
    replace_file(path, [text.encode()], mode=0o600)
    return dp
