"""Tests the text that each member of the demo keeps back with `--build`, to train a model of its own.

A quarter of the member's text goes into the folder `member.own`, and the rest into `member.data` for the shared run.
From the private text, the demo makes instructions (prompt and completion) and preferences (a chosen and a rejected
answer). A *build* trains on these in the stages of a *recipe*. `region.jurisdictions` maps languages to countries.
"""

import random
from collections.abc import Sequence
from pathlib import Path

import pytest
import tomli_w

from peers.data.chat import conversations
from peers.data.gather import DataFile
from peers.demo.members import PilotData, PilotMember, prepare_data
from peers.demo.own_text import (
    PROMPT_BYTES,
    dataset_name,
    make_instructions,
    make_preferences,
    make_recipe,
    read_scored_text,
    truncate_text,
)
from peers.demo.settings import HELD_OUT_BYTES, Settings
from peers.documents.remarks import Remarks
from peers.tools.build.examples import read_preferences
from peers.tools.build.recipe import read_recipe
from peers.tools.build.scoring_plan import held_out_files, own_languages
from peers.tools.build.sources import decide, read_labelled_folder
from swarm.errors import PolicyError
from swarm.sovereignty.files.labelling import files_for, label_folder
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use
from tests.unit.peers.tools.build.manifests import make_manifest

REGION_LANGUAGES = {"eu": ("de", "fr"), "east-asia": ("ja",), "southeast-asia": ("vi",)}
LINES_PER_LANGUAGE = 200
ALL_USES = ("shared-base", "sovereign-build", "evaluation")
USES_WITHOUT_BUILDS = ("shared-base", "evaluation")


def make_random_line(rng: random.Random) -> str:
    words = ["".join(rng.choices("abcdefghijkl", k=7)) for _ in range(30)]
    return " ".join(words)


def write_texts(folder: Path, uses: Sequence[str], label: str = "open") -> Path:
    """Write a folder of text with a policy for each region. No line appears twice."""
    for region, languages in REGION_LANGUAGES.items():
        (folder / region).mkdir(parents=True)
        datasets: list[dict[str, object]] = []
        for language in languages:
            rng = random.Random(language)
            lines = [make_random_line(rng) for _ in range(LINES_PER_LANGUAGE)]
            (folder / region / f"{language}.txt").write_text("\n".join(lines))
            rules = {"label": label, "residency": "DE", "licence": "CC0-1.0", "uses": uses}
            datasets.append({"name": language, "files": [f"{language}.txt"], "language": language, **rules})
        (folder / region / "policy.toml").write_text(tomli_w.dumps({"version": 2, "dataset": datasets}))
    return folder


def prepare_members(data: Path, out: Path, *, build: bool) -> PilotData:
    return prepare_data(Settings(rounds=2, out=out, seed=0, data=data, build=build), lambda _: None)


def get_own_folder(member: PilotMember) -> Path:
    assert member.own is not None
    return member.own


def read_lines(path: Path) -> list[str]:
    return path.read_text().splitlines()


@pytest.fixture(scope="module")
def pilot_data(tmp_path_factory: pytest.TempPathFactory) -> PilotData:
    """The folders of the three members. The first one has German and French."""
    folder = tmp_path_factory.mktemp("pilot")
    (folder / "out").mkdir()
    return prepare_members(write_texts(folder / "data", ALL_USES), folder / "out", build=True)


def test_no_line_is_both_shared_and_kept_and_none_is_lost(pilot_data: PilotData) -> None:
    for member in pilot_data.members:
        for language in member.region.jurisdictions:
            shared = read_lines(member.data / f"{language}.txt")
            private = read_lines(get_own_folder(member) / "private" / f"{language}.txt")
            held_out = read_lines(pilot_data.corpus.held_out[language])

            assert private
            assert len(private) == len(private + shared) // 4
            assert set(private).isdisjoint(shared)
            assert set(held_out).isdisjoint(private + shared)
            assert len(private + shared + held_out) == LINES_PER_LANGUAGE


def test_every_kept_file_is_private_bound_to_its_member_and_for_builds_alone(pilot_data: PilotData) -> None:
    for member in pilot_data.members:
        folder = get_own_folder(member)
        labelled_files = label_folder(folder, read_policy(folder / "policy.toml"))

        build_files = files_for(labelled_files, Use.SOVEREIGN_BUILD)

        # Each language has plain text, instructions and preferences.
        assert len(build_files) == 3 * len(member.region.jurisdictions)
        for file in build_files:
            assert file.dataset.label is Label.PRIVATE
            assert file.dataset.residency == member.home
            assert file.dataset.uses == (Use.SOVEREIGN_BUILD,)
            assert file.dataset.licence == "CC0-1.0"
        with pytest.raises(PolicyError):
            files_for(labelled_files, Use.SHARED_BASE)


def test_build_recipe_is_allowed_only_in_the_members_country(pilot_data: PilotData, tmp_path: Path) -> None:
    member = pilot_data.members[0]
    languages = tuple(member.region.jurisdictions)
    folder = get_own_folder(member)
    data = read_labelled_folder(folder, folder / "policy.toml")
    build_at_home = make_manifest(member=member.name, jurisdiction=member.home, data_folder=str(folder))
    build_abroad = make_manifest(member=member.name, jurisdiction="JP", data_folder=str(folder))
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(tomli_w.dumps(make_recipe(languages)))

    stages = read_recipe(recipe)

    assert [stage.name for stage in stages] == ["cpt", "sft", "dpo"]
    for stage in stages:
        assert stage.method == "lora"
        assert decide(data, stage.data, build_at_home).verdict == "permit"
        assert decide(data, stage.data, build_abroad).code is Reason.OUTSIDE_RESIDENCY
        assert own_languages(data, stage.data, build_at_home) == set(languages)
        # A stage is also scored in the other regions' languages, which the model must not forget.
        assert set(held_out_files(data, stage.data, build_at_home)) == {"de", "fr", "ja", "vi"}


def test_builds_are_scored_on_the_demos_held_out_text(pilot_data: PilotData) -> None:
    for member in pilot_data.members:
        for language, original in pilot_data.corpus.held_out.items():
            copy = get_own_folder(member) / "held-out" / f"{language}.txt"

            assert copy.read_bytes() == original.read_bytes()[:HELD_OUT_BYTES]


def test_examples_are_readable_by_a_build_and_cut_from_the_private_text(pilot_data: PilotData) -> None:
    folder = get_own_folder(pilot_data.members[0])
    german = read_lines(folder / "private" / "de.txt")
    french = read_lines(folder / "private" / "fr.txt")

    with (folder / "instructions" / "de.jsonl").open("rb") as file:
        instructions = list(conversations(file, file.name))
    preferences = list(read_preferences(DataFile(path=bytes(folder / "preferences" / "de.jsonl")), Remarks()))

    assert len(instructions) == len(preferences) == len(german)
    for instruction, preference in zip(instructions, preferences, strict=True):
        prompt, completion = [turn["content"] for turn in instruction.turns]
        assert any(paragraph.startswith(prompt + completion) for paragraph in german)
        assert len(prompt.encode()) <= PROMPT_BYTES
        # The true continuation is preferred to one in the member's other language.
        assert preference["prompt"] == prompt
        assert preference["chosen"] == completion
        assert any(paragraph.startswith(preference["rejected"]) for paragraph in french)


def test_with_one_language_the_rejected_answer_is_the_shuffled_real_one() -> None:
    rng = random.Random(0)
    with_spaces = " ".join(f"word{number}" for number in range(60))
    without_spaces = "".join(chr(ord("あ") + number) for number in range(80))
    instructions = list(make_instructions([with_spaces, without_spaces, "too short"], rng))
    assert len(instructions) == 2

    for preference in make_preferences(instructions, [], rng):
        chosen = preference["chosen"]
        rejected = preference["rejected"]
        has_same_words = sorted(rejected.split()) == sorted(chosen.split())
        has_same_letters = sorted(rejected) == sorted(chosen)
        assert rejected != chosen
        assert has_same_words or has_same_letters


@pytest.mark.parametrize("text", ["plain words and more of them", "あいうえおかきくけこ", "ein Wort", ""])
@pytest.mark.parametrize("limit_bytes", [5, 11, 16])
def test_truncation_keeps_whole_characters_within_the_limit(text: str, limit_bytes: int) -> None:
    truncated = truncate_text(text, limit_bytes)

    assert text.startswith(truncated)
    assert len(truncated.encode()) <= limit_bytes
    if text:
        assert truncated


def test_text_that_may_not_be_used_for_a_build_is_refused(tmp_path: Path) -> None:
    data = write_texts(tmp_path / "data", USES_WITHOUT_BUILDS)

    with pytest.raises(PolicyError, match="not for sovereign-build"):
        prepare_members(data, tmp_path, build=True)


def test_held_out_text_that_others_may_not_read_is_refused(tmp_path: Path) -> None:
    data = write_texts(tmp_path / "data", ALL_USES, label="sovereign")

    with pytest.raises(PolicyError, match="that of eu is sovereign, and bound to DE"):
        prepare_members(data, tmp_path, build=True)


def test_without_build_nothing_is_kept(tmp_path: Path) -> None:
    data = write_texts(tmp_path / "data", USES_WITHOUT_BUILDS)

    pilot_data = prepare_members(data, tmp_path, build=False)

    assert all(member.own is None for member in pilot_data.members)
    assert not (tmp_path / "sovereign").exists()
    assert not (tmp_path / "shares").exists()


def test_names_of_data_sets_are_those_of_the_policy(pilot_data: PilotData) -> None:
    policy = read_policy(get_own_folder(pilot_data.members[0]) / "policy.toml")

    names = {dataset.name for dataset in policy.datasets}
    assert dataset_name("private", "de") in names
    assert dataset_name("instructions", "fr") in names
    assert dataset_name("held-out", "vi") in names


def test_scored_text_ends_with_a_whole_character(tmp_path: Path) -> None:
    path = tmp_path / "ja.txt"
    path.write_text("語" * HELD_OUT_BYTES)
    whole_characters = HELD_OUT_BYTES // len("語".encode())

    assert read_scored_text(path).decode() == "語" * whole_characters
