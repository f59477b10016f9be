"""Lays out the pilot's text, its members and their labelled folders. Starts no process.

If a region has several members, each gets its own share of the region's text, in every language; shares do not overlap.
If regions make their own models, the first member of each region keeps a part of the text for its model. No share
contains that part.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from peers.data.accounting import Accounting
from peers.demo.own_text import KEEP_ONE_IN, OwnTextRules, require_readable_everywhere, write_own_folder
from peers.demo.settings import Settings
from peers.demo.text.corpus import default_cache, prepare
from peers.demo.text.folder import FolderText, read_folder
from peers.demo.text.regions import COMMONS, REGIONS, PilotRegion, write_region_folder
from peers.demo.text.store import Corpus
from swarm.sovereignty.files.labelling import files_for, label_folder
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.policy import DpRules, find_policy, read_policy
from swarm.sovereignty.uses import Privacy, Use

_Bound = dict[str, tuple[Restrictions, DpRules | None]]
"""By region: the restrictions on its text, and the `[dp]` table of the policy for that text."""


@dataclass(frozen=True)
class PilotMember:
    """A member, whose peers stand in one region."""

    name: str
    region: PilotRegion
    data: Path
    """The folder that the member's peers train on: `<language>.txt` for each language of the region, and a policy."""
    own: Path | None = None
    """Folder with text for the region's own model; None for members that make no model."""

    @property
    def home(self) -> str:
        """The jurisdiction where the member's machines stand."""
        return sorted(self.region.jurisdictions.values())[0]


@dataclass(frozen=True)
class PilotData:
    """The pilot's text and members."""

    corpus: Corpus
    regions: tuple[PilotRegion, ...]
    members: tuple[PilotMember, ...]
    accountings: Mapping[str, Accounting] = field(default_factory=dict[str, Accounting])
    """By region, for the text of `--data`."""


def prepare_data(settings: Settings, say: Callable[[str], None]) -> PilotData:
    """Gets the text and writes every member's folder under `settings.out`.

    Raises:
        TapestryError: there is no text, or a policy forbids the pilot's uses or the privacy tier.
    """
    text, bound = _text(settings, say)
    corpus, regions, terms, shares = text.corpus, text.regions, settings.setup, settings.out / "shares"
    kept: Corpus | None = None
    if settings.build:
        require_readable_everywhere({name: binding for name, (binding, _) in bound.items()})
        kept = write_corpus_part(corpus, shares / "kept", lambda lines: slice(lines - lines // KEEP_ONE_IN, None))
        corpus = write_corpus_part(corpus, shares / "shared", lambda lines: slice(lines - lines // KEEP_ONE_IN))
    members: list[PilotMember] = []
    for region in regions:
        binding, dp = bound[region.name]
        if terms.privacy is not Privacy.LICENCE:
            binding = replace(binding, privacy=binding.privacy | {terms.privacy})
        for number in range(1, terms.members_per_region + 1):
            name = region.name if terms.members_per_region == 1 else f"{region.name}-{number}"
            folder = settings.out / "data" / name
            share = corpus
            if terms.members_per_region > 1:
                own_languages = replace(corpus, train={each: corpus.train[each] for each in region.jurisdictions})
                share = write_corpus_part(
                    own_languages, shares / name, partial(_share, number, terms.members_per_region)
                )
            write_region_folder(share, region, folder, binding, dp or terms.dp)
            member = PilotMember(name, region, folder)
            if kept is not None and number == 1:
                own = settings.sovereign / region.name / "data"
                by_language = {each: bound[other.name][0] for other in regions for each in other.jurisdictions}
                any_dp = dp or next((rules for _, rules in bound.values() if rules is not None), None)
                write_own_folder(kept, region, OwnTextRules(member.home, by_language, any_dp), own, settings.seed)
                member = replace(member, own=own)
            members.append(member)
    return PilotData(corpus, regions, tuple(members), text.accountings)


def _text(settings: Settings, say: Callable[[str], None]) -> tuple[FolderText, _Bound]:
    """The corpus, its regions, and the restrictions on each region's text: those of all its files together."""
    if settings.data is None:
        text = FolderText(prepare(default_cache(), say), REGIONS, {})
        return text, {region.name: (COMMONS, None) for region in REGIONS}
    bound: _Bound = {}
    for region in REGIONS:
        home = settings.data / region.name
        policy = read_policy(find_policy(home, None))
        files = label_folder(home, policy)
        uses = (Use.SHARED_BASE, Use.EVALUATION)  # the pilot trains on some of the text and scores with the rest
        for use in (*uses, Use.SOVEREIGN_BUILD) if settings.build else uses:
            files_for(files, use, require_all=True)
        of_all = join_all(restrictions_of(file.dataset, policy.isolation) for file in files)
        bound[region.name] = of_all, policy.dp
    text = read_folder(settings.data, settings.out / "text")
    for name, accounting in text.accountings.items():
        for line in (*accounting.lines, *accounting.remarks.lines):
            say(f"{name}: {line}")
    return text, bound


def write_corpus_part(corpus: Corpus, folder: Path, chosen: Callable[[int], slice]) -> Corpus:
    """The corpus with some lines of each training text, written to `folder`. `chosen` gets the number of lines."""
    folder.mkdir(parents=True)
    for language, path in corpus.train.items():
        lines = path.read_bytes().splitlines(keepends=True)
        (folder / f"{language}.txt").write_bytes(b"".join(lines[chosen(len(lines))]))
    return replace(corpus, train={language: folder / f"{language}.txt" for language in corpus.train})


def _share(number: int, shares: int, lines: int) -> slice:
    return slice(lines * (number - 1) // shares, lines * number // shares)
