"""The pilot's three regions, and the labelled folder on which a region's peer trains."""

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
    """A region, with the jurisdiction of each of its languages in the pilot."""

    name: str
    jurisdictions: Mapping[str, str]
    """Language code (ISO 639-1) to jurisdiction (ISO 3166)."""


REGIONS = (
    PilotRegion("eu", {"de": "DE", "fr": "FR"}),
    PilotRegion("east-asia", {"ja": "JP", "ko": "KR"}),
    PilotRegion("southeast-asia", {"vi": "VN", "id": "ID"}),
)


COMMONS = Restrictions(uses=frozenset({Use.SHARED_BASE, Use.EVALUATION}))
"""The restrictions on the pilot's own text, besides its licence."""


def write_region_folder(
    corpus: Corpus, region: PilotRegion, folder: Path, bound: Restrictions = COMMONS, dp: DpRules | None = None
) -> None:
    """Writes `<folder>/<language>.txt` for the region's languages, and a `policy.toml` that labels them.

    The folder is made when absent; files of the same names are replaced. `bound` holds the joined restrictions of the
    original text, and every data set gets at least those. `dp` is the table that goes with `privacy = "dp"`.

    Raises:
        PolicyError: no policy file can express these restrictions.
    """
    if bound.residency is not None and len(bound.residency) != 1:
        raise PolicyError(f"{bound.label} text of several jurisdictions may be used together nowhere: keep it apart")
    home = next(iter(bound.residency or ()), None)
    if len(bound.privacy) > 1:
        both = " and ".join(sorted(bound.privacy))
        raise PolicyError(f"the text of region {region.name} needs {both}: keep those data sets apart")
    folder.mkdir(parents=True, exist_ok=True)
    for language in region.jurisdictions:
        shutil.copyfile(corpus.train[language], folder / f"{language}.txt")
    datasets = [
        make_dataset_table(
            corpus, bound, language, f"{corpus.source} text, {language}", f"{language}.txt", home or jurisdiction
        )
        for language, jurisdiction in region.jurisdictions.items()
    ]
    write_policy(folder, datasets, bound.isolation, dp)


def make_dataset_table(
    corpus: Corpus, bound: Restrictions, language: str, name: str, file: str, home: str
) -> dict[str, object]:
    """A policy's table for one file with text of the corpus."""
    return {
        "name": name,
        "files": [file],
        "label": bound.label.value,
        "residency": home,
        "licence": " AND ".join(sorted(bound.licences)) or corpus.licences[language],
        "language": language,
        "uses": sorted(bound.uses),
        "privacy": next(iter(bound.privacy), Privacy.LICENCE).value,
    }


def write_policy(folder: Path, datasets: Sequence[Mapping[str, object]], isolation: str, dp: DpRules | None) -> None:
    policy: dict[str, object] = {"version": POLICY_VERSION, "isolation": isolation, "dataset": datasets}
    if dp is not None:
        policy["dp"] = msgspec.to_builtins(dp)
    (folder / POLICY_NAME).write_text(tomli_w.dumps(policy), encoding="utf-8")
