"""A demo member's text for its own model: none of it is shared, all of it is labelled, and the examples are real."""

import random
from pathlib import Path

import pytest

from peers.data.chat import conversations
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile
from peers.demo.members import PilotData, prepare_data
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
from peers.tools.build.examples import read_preferences
from peers.tools.build.manifest import Base, BuildManifest
from peers.tools.build.recipe import read_recipe
from peers.tools.build.scoring_plan import held_out_files, own_languages
from peers.tools.build.sources import decide, read_labelled_folder
from swarm.errors import PolicyError
from swarm.sovereignty.files.labelling import files_for, label_folder
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use

LANGUAGES = {"eu": ("de", "fr"), "east-asia": ("ja",), "southeast-asia": ("vi",)}


def texts(folder: Path, uses: str, label: str = "open") -> Path:
    """One labelled folder of text for each region of the demo. No line appears in two of them."""
    for region, languages in LANGUAGES.items():
        home = folder / region
        home.mkdir(parents=True)
        policy = ["version = 2"]
        for language in languages:
            letters = random.Random(language)
            lines = [" ".join("".join(letters.choices("abcdefghijkl", k=7)) for _ in range(30)) for _ in range(200)]
            (home / f"{language}.txt").write_text("\n".join(lines))
            policy.append(
                f'[[dataset]]\nname = "{language}"\nfiles = ["{language}.txt"]\nlabel = "{label}"\nresidency = "DE"\n'
                f'licence = "CC0-1.0"\nlanguage = "{language}"\nuses = [{uses}]\n'
            )
        (home / "policy.toml").write_text("\n".join(policy))
    return folder


ALL_USES = '"shared-base", "sovereign-build", "evaluation"'


@pytest.fixture(scope="module")
def pilot_data(tmp_path_factory: pytest.TempPathFactory) -> PilotData:
    folder = tmp_path_factory.mktemp("pilot")
    (folder / "out").mkdir()
    settings = Settings(rounds=2, out=folder / "out", seed=0, data=texts(folder / "data", ALL_USES), build=True)
    return prepare_data(settings, lambda _: None)


def test_no_line_is_both_shared_and_kept_and_none_is_lost(pilot_data: PilotData) -> None:
    for member in pilot_data.members:
        assert member.own is not None
        for language in member.region.jurisdictions:
            shared = (member.data / f"{language}.txt").read_text().splitlines()
            kept = (member.own / "private" / f"{language}.txt").read_text().splitlines()
            held_out = pilot_data.corpus.held_out[language].read_text().splitlines()
            assert len(kept) == (len(kept) + len(shared)) // 4 > 0
            assert not set(kept) & set(shared)
            assert not set(held_out) & {*kept, *shared}
            assert len(kept) + len(shared) + len(held_out) == 200


def test_every_kept_file_is_private_bound_to_its_member_and_for_builds_alone(pilot_data: PilotData) -> None:
    for member in pilot_data.members:
        assert member.own is not None
        labelled = label_folder(member.own, read_policy(member.own / "policy.toml"))
        mine = files_for(labelled, Use.SOVEREIGN_BUILD)
        assert len(mine) == 3 * len(member.region.jurisdictions)
        for file in mine:
            assert file.dataset.label is Label.PRIVATE
            assert file.dataset.residency == member.home
            assert file.dataset.uses == (Use.SOVEREIGN_BUILD,)
            assert file.dataset.licence == "CC0-1.0"
        with pytest.raises(PolicyError):
            files_for(labelled, Use.SHARED_BASE)


def test_build_recipe_is_allowed_only_in_the_members_country(pilot_data: PilotData, tmp_path: Path) -> None:
    import tomli_w

    member = pilot_data.members[0]
    assert member.own is not None
    languages = tuple(member.region.jurisdictions)
    path = tmp_path / "recipe.toml"
    path.write_text(tomli_w.dumps(make_recipe(languages)))
    asked = read_recipe(path)
    assert [stage.name for stage in asked] == ["cpt", "sft", "dpo"]
    assert {stage.method for stage in asked} == {"lora"}
    place = read_labelled_folder(member.own, member.own / "policy.toml")
    base = Base(run_id="", round=1, record="", state="", checkpoint="", weights="")

    def record(jurisdiction: str) -> BuildManifest:
        return BuildManifest(
            code="",
            created=0.0,
            base=base,
            member=member.name,
            jurisdiction=jurisdiction,
            data_folder=str(member.own),
            policy="",
            policy_digest="",
        )

    for stage in asked:
        assert decide(place, stage.data, record(member.home)).verdict == "permit"
        assert decide(place, stage.data, record("JP")).code is Reason.OUTSIDE_RESIDENCY
        assert own_languages(place, stage.data, record(member.home)) == set(languages)
        held_out = held_out_files(place, stage.data, record(member.home))
        assert set(held_out) == {"de", "fr", "ja", "vi"}, "what is trained on, and what is to be remembered"


def test_builds_are_scored_on_the_demos_held_out_text(pilot_data: PilotData) -> None:
    for member in pilot_data.members:
        assert member.own is not None
        for language, path in pilot_data.corpus.held_out.items():
            here = (member.own / "held-out" / f"{language}.txt").read_bytes()
            assert here == path.read_bytes()[:HELD_OUT_BYTES]


def test_examples_are_what_the_trainers_take_and_real_text(pilot_data: PilotData) -> None:
    member = pilot_data.members[0]
    assert member.own is not None
    paragraphs = (member.own / "private" / "de.txt").read_text().splitlines()
    french = (member.own / "private" / "fr.txt").read_text().splitlines()
    with (member.own / "instructions" / "de.jsonl").open("rb") as file:
        pairs = [[turn["content"] for turn in each.turns] for each in conversations(file, file.name)]
    instructions = [{"prompt": prompt, "completion": completion} for prompt, completion in pairs]
    preferences = list(read_preferences(DataFile(path=bytes(member.own / "preferences" / "de.jsonl")), Remarks()))
    assert len(instructions) == len(preferences) == len(paragraphs)
    for example, choice in zip(instructions, preferences, strict=True):
        whole = example["prompt"] + example["completion"]
        assert any(text.startswith(whole) for text in paragraphs)
        assert len(example["prompt"].encode()) <= PROMPT_BYTES
        assert (choice["prompt"], choice["chosen"]) == (example["prompt"], example["completion"])
        assert any(text.startswith(choice["rejected"]) for text in french)


def test_with_one_language_the_rejected_answer_is_the_shuffled_real_one() -> None:
    draw = random.Random(0)
    words = " ".join(f"word{number}" for number in range(60))
    letters = "".join(chr(0x3042 + number) for number in range(80))
    instructions = list(make_instructions([words, letters, "too short"], draw))
    assert len(instructions) == 2
    for choice in make_preferences(instructions, [], draw):
        assert choice["rejected"] != choice["chosen"]
        assert sorted(choice["rejected"].split()) == sorted(choice["chosen"].split()) or sorted(
            choice["rejected"]
        ) == sorted(choice["chosen"])


@pytest.mark.parametrize("text", ["plain words and more of them", "あいうえおかきくけこ", "ein Wort", ""])
@pytest.mark.parametrize("limit", [5, 11, 16])
def test_truncation_keeps_whole_characters_within_the_limit(text: str, limit: int) -> None:
    start = truncate_text(text, limit)
    assert text.startswith(start)
    assert len(start.encode()) <= limit
    assert start or not text


def test_text_that_may_not_be_used_for_a_build_is_refused(tmp_path: Path) -> None:
    data = texts(tmp_path / "data", '"shared-base", "evaluation"')
    settings = Settings(rounds=2, out=tmp_path, seed=0, data=data, build=True)
    with pytest.raises(PolicyError, match="not for sovereign-build"):
        prepare_data(settings, lambda _: None)


def test_held_out_text_that_others_may_not_read_is_refused(tmp_path: Path) -> None:
    data = texts(tmp_path / "data", ALL_USES, label="sovereign")
    settings = Settings(rounds=2, out=tmp_path, seed=0, data=data, build=True)
    with pytest.raises(PolicyError, match="that of eu is sovereign, and bound to DE"):
        prepare_data(settings, lambda _: None)


def test_without_build_nothing_is_kept(tmp_path: Path) -> None:
    data = texts(tmp_path / "data", '"shared-base", "evaluation"')
    pilot_data = prepare_data(Settings(rounds=2, out=tmp_path, seed=0, data=data), lambda _: None)
    assert all(member.own is None for member in pilot_data.members)
    assert not (tmp_path / "sovereign").exists()
    assert not (tmp_path / "shares").exists()


def test_names_of_data_sets_are_those_of_the_policy(pilot_data: PilotData) -> None:
    member = pilot_data.members[0]
    assert member.own is not None
    known = {dataset.name for dataset in read_policy(member.own / "policy.toml").datasets}
    assert {dataset_name("private", "de"), dataset_name("instructions", "fr"), dataset_name("held-out", "vi")} <= known


def test_scored_text_ends_with_a_whole_character(tmp_path: Path) -> None:
    text = tmp_path / "ja.txt"
    text.write_text("語" * HELD_OUT_BYTES)
    assert read_scored_text(text).decode() == "語" * (HELD_OUT_BYTES // 3)
