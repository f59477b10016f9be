"""Defines the members of the demo's run, the *pilot*, and writes each a data folder with its text and its policy.

If a region has several members, each gets its own share of the region's text in every language, and the shares do not
overlap. If the regions build their own models (`--build`), the first member of each region keeps a part of the text
back for its model, and no share contains that part.
"""

from collections.abc import Callable, Mapping, Sequence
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


@dataclass(frozen=True)
class PilotMember:
    """A member of the pilot's consortium, whose peers all run in one region."""

    name: str
    region: PilotRegion
    data: Path
    """The folder that the member's peers train on: `<language>.txt` for each language of the region, and a policy."""
    own: Path | None = None
    """The folder with the text for the region's own model, or None if this member builds no model."""

    @property
    def home(self) -> str:
        """The jurisdiction in which the member's machines are located."""
        return sorted(self.region.jurisdictions.values())[0]


@dataclass(frozen=True)
class PilotData:
    """The pilot's text, and the regions and members among which it is divided."""

    corpus: Corpus
    """The text of the shared rounds, without the part that members keep back."""
    regions: tuple[PilotRegion, ...]
    members: tuple[PilotMember, ...]
    accountings: Mapping[str, Accounting] = field(default_factory=dict[str, Accounting])
    """With `--data`, a summary of the files in each region's folder."""


@dataclass(frozen=True)
class _RegionRules:
    """The rules that apply to the source text of one region."""

    restrictions: Restrictions
    """The combined restrictions of all the region's files."""
    dp: DpRules | None
    """The `[dp]` table of the region's policy, if it has one."""


def prepare_data(settings: Settings, log: Callable[[str], None]) -> PilotData:
    """Load the text, and write every member's folder under `settings.out`.

    Raises:
        TapestryError: There is no text, or a policy forbids the pilot's uses or the privacy tier.
    """
    text, rules = _load_text(settings, log)
    corpus = text.corpus
    setup = settings.setup
    shares_folder = settings.out / "shares"

    kept_corpus: Corpus | None = None
    if settings.build:
        require_readable_everywhere({name: region_rules.restrictions for name, region_rules in rules.items()})
        kept_corpus = write_corpus_part(corpus, shares_folder / "kept", _select_kept_lines)
        corpus = write_corpus_part(corpus, shares_folder / "shared", _select_shared_lines)

    members: list[PilotMember] = []
    for region in text.regions:
        restrictions = rules[region.name].restrictions
        if setup.privacy is not Privacy.LICENCE:
            restrictions = replace(restrictions, privacy=restrictions.privacy | {setup.privacy})
        dp = rules[region.name].dp or setup.dp

        for number in range(1, setup.members_per_region + 1):
            name = region.name
            share = corpus
            if setup.members_per_region > 1:
                name = f"{region.name}-{number}"
                region_files = {language: corpus.train[language] for language in region.jurisdictions}
                select_lines = partial(_select_share, number, setup.members_per_region)
                share = write_corpus_part(replace(corpus, train=region_files), shares_folder / name, select_lines)
            member = PilotMember(name, region, settings.out / "data" / name)
            write_region_folder(share, region, member.data, restrictions, dp)

            if kept_corpus is not None and number == 1:
                own_folder = settings.sovereign / region.name / "data"
                own_rules = _derive_own_text_rules(member, text.regions, rules)
                write_own_folder(kept_corpus, region, own_rules, own_folder, settings.seed)
                member = replace(member, own=own_folder)
            members.append(member)
    return PilotData(corpus, text.regions, tuple(members), text.accountings)


def write_corpus_part(corpus: Corpus, folder: Path, select_lines: Callable[[int], slice]) -> Corpus:
    """Write a part of each training text to `folder`, and return a corpus that trains on these parts.

    Args:
        select_lines: Given the number of lines in a text, returns the slice of lines to write.
    """
    folder.mkdir(parents=True)
    train: dict[str, Path] = {}
    for language, path in corpus.train.items():
        lines = path.read_bytes().splitlines(keepends=True)
        selected = lines[select_lines(len(lines))]
        train[language] = folder / f"{language}.txt"
        train[language].write_bytes(b"".join(selected))
    return replace(corpus, train=train)


def _load_text(settings: Settings, log: Callable[[str], None]) -> tuple[FolderText, dict[str, _RegionRules]]:
    """Return the user's text (`--data`) or else the downloaded one, and the rules for it by region."""
    if settings.data is None:
        text = FolderText(prepare(default_cache(), log), REGIONS, {})
        return text, {region.name: _RegionRules(COMMONS, None) for region in REGIONS}

    # The pilot trains on some of the text and scores with the rest.
    uses = [Use.SHARED_BASE, Use.EVALUATION]
    if settings.build:
        uses.append(Use.SOVEREIGN_BUILD)
    rules = {region.name: _read_region_rules(settings.data / region.name, uses) for region in REGIONS}

    text = read_folder(settings.data, settings.out / "text")
    for name, accounting in text.accountings.items():
        for line in (*accounting.lines, *accounting.remarks.lines):
            log(f"{name}: {line}")
    return text, rules


def _read_region_rules(folder: Path, uses: Sequence[Use]) -> _RegionRules:
    """Read the policy of a region's folder, and check that it allows all `uses` for every file."""
    policy = read_policy(find_policy(folder, None))
    files = label_folder(folder, policy)
    for use in uses:
        files_for(files, use, require_all=True)
    restrictions = join_all(restrictions_of(file.dataset, policy.isolation) for file in files)
    return _RegionRules(restrictions, policy.dp)


def _derive_own_text_rules(
    member: PilotMember, regions: Sequence[PilotRegion], rules: Mapping[str, _RegionRules]
) -> OwnTextRules:
    """Return the rules for the folder of a member's own model, which also holds every region's held-out text."""
    restrictions: dict[str, Restrictions] = {}
    for region in regions:
        for language in region.jurisdictions:
            restrictions[language] = rules[region.name].restrictions

    # Use the `[dp]` table of the member's own region, or else that of the first region that has one.
    dp = rules[member.region.name].dp
    for region_rules in rules.values():
        if dp is None:
            dp = region_rules.dp
    return OwnTextRules(member.home, restrictions, dp)


def _select_kept_lines(line_count: int) -> slice:
    """Return the last lines of a text, which a member keeps back for its own model."""
    return slice(line_count - line_count // KEEP_ONE_IN, None)


def _select_shared_lines(line_count: int) -> slice:
    """Return the lines that remain for the shared rounds."""
    return slice(line_count - line_count // KEEP_ONE_IN)


def _select_share(number: int, share_count: int, line_count: int) -> slice:
    """Return the lines of share `number`, counted from 1, out of `share_count` equal shares."""
    return slice(line_count * (number - 1) // share_count, line_count * number // share_count)
