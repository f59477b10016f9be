"""Defines the three regions of the demo's run, the *pilot*, and writes the data folder that a region's peer trains on.

A data folder holds text files and a `policy.toml`, which states the restrictions on each.
"""

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import tomli_w

from peers.demo.text.store import Corpus
from swarm.errors import PolicyError
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, DpRules
from swarm.sovereignty.uses import Privacy, Use


@dataclass(frozen=True)
class PilotRegion:
    """A region of the pilot, with its languages."""

    name: str
    jurisdictions: Mapping[str, str]
    """For each language code (ISO 639-1), the jurisdiction (ISO 3166) that the pilot assigns its text to."""


REGIONS = (
    PilotRegion("eu", {"de": "DE", "fr": "FR"}),
    PilotRegion("east-asia", {"ja": "JP", "ko": "KR"}),
    PilotRegion("southeast-asia", {"vi": "VN", "id": "ID"}),
)


COMMONS = Restrictions(uses=frozenset({Use.SHARED_BASE, Use.EVALUATION}))
"""The restrictions on the demo's downloaded open text, which may be used for shared training and for evaluation."""


def write_region_folder(
    corpus: Corpus, region: PilotRegion, folder: Path, restrictions: Restrictions = COMMONS, dp: DpRules | None = None
) -> None:
    """Write `<folder>/<language>.txt` for the region's languages, and a `policy.toml` that labels them.

    The folder is created if needed, and files of the same names are replaced.

    Args:
        restrictions: The combined restrictions of the source text. Every data set gets at least these.
        dp: The `[dp]` table that goes with `privacy = "dp"`.

    Raises:
        PolicyError: No policy file can express these restrictions.
    """
    # A policy gives each data set exactly one residency (its country) and one privacy tier (the protection it needs).
    residency = None
    if restrictions.residency is not None:
        if len(restrictions.residency) != 1:
            raise PolicyError(
                f"{restrictions.label} text of several jurisdictions may be used together nowhere: keep it apart"
            )
        (residency,) = restrictions.residency
    if len(restrictions.privacy) > 1:
        tiers = " and ".join(sorted(restrictions.privacy))
        raise PolicyError(f"the text of region {region.name} needs {tiers}: keep those data sets apart")

    folder.mkdir(parents=True, exist_ok=True)
    datasets: list[dict[str, object]] = []
    for language, jurisdiction in region.jurisdictions.items():
        file = f"{language}.txt"
        shutil.copyfile(corpus.train[language], folder / file)
        name = f"{corpus.source} text, {language}"
        datasets.append(make_dataset_table(corpus, restrictions, language, name, file, residency or jurisdiction))
    write_policy(folder, datasets, restrictions.isolation, dp)


def make_dataset_table(
    corpus: Corpus, restrictions: Restrictions, language: str, name: str, file: str, residency: str
) -> dict[str, object]:
    """Return a policy's `[[dataset]]` table for one file with text from the corpus."""
    licence = " AND ".join(sorted(restrictions.licences))
    if not licence:
        licence = corpus.licences[language]
    privacy = next(iter(restrictions.privacy), Privacy.LICENCE)  # the lowest tier, which only checks the licence
    return {
        "name": name,
        "files": [file],
        "label": restrictions.label.value,
        "residency": residency,
        "licence": licence,
        "language": language,
        "uses": sorted(restrictions.uses),
        "privacy": privacy.value,
    }


def write_policy(folder: Path, datasets: Sequence[Mapping[str, object]], isolation: str, dp: DpRules | None) -> None:
    """Write the folder's `policy.toml`, with the given `[[dataset]]` tables."""
    policy: dict[str, object] = {"version": POLICY_VERSION, "isolation": isolation, "dataset": datasets}
    if dp is not None:
        policy["dp"] = msgspec.to_builtins(dp)
    (folder / POLICY_NAME).write_text(tomli_w.dumps(policy), encoding="utf-8")
