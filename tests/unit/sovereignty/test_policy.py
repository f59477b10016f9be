"""Policy files: every data file gets exactly one label, or nothing is used.

A data folder's `policy.toml` lists *data sets*. Each names its files, their *label* (open, controlled, sovereign or
private), the country where they reside, and their permitted uses.
"""

from itertools import permutations
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.errors import DataError, PolicyError, UnlabelledDataError, UsageError
from swarm.sandbox.levels import LEVELS
from swarm.sovereignty.files.labelling import is_held_out, is_held_out_without_votes, label_folder
from swarm.sovereignty.labels import Label, strictest
from swarm.sovereignty.policy import POLICY_VERSION, Dataset, _decode, find_policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use

GERMAN = """
[[dataset]]
name = "manuals"
files = ["de/**/*.txt"]
label = "sovereign"
residency = "DE"
licence = "GPL-2.0"
language = "de"
uses = ["shared-base", "evaluation"]
"""
FRENCH = """
[[dataset]]
name = "notes"
files = ["fr.jsonl", "fr-*.jsonl"]
label = "open"
residency = "FR"
licence = "CC0-1.0"
language = "fr"
uses = ["shared-base"]
"""
HEADER = "version = 2\n"
POLICY = HEADER + GERMAN + FRENCH
DP_TABLE = "\n[dp]\nepsilon = 3.0\nnoise_multiplier = 1.1\nmax_grad_norm = 1.0\n"
"""The settings for differential privacy."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A data folder with three data files, two other files, and `POLICY`."""
    folder = tmp_path / "data"
    (folder / "de" / "deep").mkdir(parents=True)
    for name in ("de/a.txt", "de/deep/b.txt", "fr.jsonl", "README.md", "de/image.png"):
        (folder / name).write_text("x")
    (folder / "policy.toml").write_text(POLICY)
    return folder


def load_policy(folder: Path, text: str = POLICY):
    """Write a folder's policy, and read it back."""
    (folder / "policy.toml").write_text(text)
    return read_policy(folder / "policy.toml")


def test_every_data_file_gets_its_label(folder: Path) -> None:
    labelled = label_folder(folder, read_policy(find_policy(folder, None)))

    assert [(file.path.relative_to(folder).as_posix(), file.dataset.label) for file in labelled] == [
        ("de/a.txt", Label.SOVEREIGN),
        ("de/deep/b.txt", Label.SOVEREIGN),
        ("fr.jsonl", Label.OPEN),
    ]


@pytest.mark.parametrize("name", ["extra.txt", "de/new.jsonl", "deeper/de/a.txt", "frx.jsonl"])
def test_a_file_that_no_data_set_covers_is_refused_by_name(folder: Path, name: str) -> None:
    (folder / name).parent.mkdir(exist_ok=True, parents=True)
    (folder / name).write_text("secret")

    with pytest.raises(UnlabelledDataError, match=name):
        label_folder(folder, load_policy(folder))


def test_a_file_that_two_data_sets_cover_is_refused(folder: Path) -> None:
    open_copies = GERMAN.replace("manuals", "copies").replace("sovereign", "open")
    policy = load_policy(folder, HEADER + GERMAN + open_copies + FRENCH)

    with pytest.raises(UnlabelledDataError, match="manuals and copies"):
        label_folder(folder, policy)


def test_a_missing_empty_or_wrong_folder_is_refused(folder: Path, tmp_path: Path) -> None:
    policy = load_policy(folder)
    (tmp_path / "empty").mkdir()

    with pytest.raises(UsageError, match="does not exist"):
        label_folder(tmp_path / "nowhere", policy)
    with pytest.raises(DataError, match="holds no data"):
        label_folder(tmp_path / "empty", policy)
    with pytest.raises(DataError, match="not a folder"):
        label_folder(folder / "README.md", policy)


@pytest.mark.parametrize(("link", "target"), [("de/link.txt", "elsewhere.txt"), ("de/dir", "other")])
def test_no_link_leads_out_of_the_folder(folder: Path, tmp_path: Path, link: str, target: str) -> None:
    (tmp_path / "elsewhere.txt").write_text("another's data")
    (tmp_path / "other").mkdir()
    (folder / link).symlink_to(tmp_path / target)

    with pytest.raises(DataError, match="leads out"):
        label_folder(folder, load_policy(folder))


def test_link_within_the_folder_counts_as_a_file_and_loops_are_ignored(folder: Path) -> None:
    (folder / "de" / "inside.txt").symlink_to(folder / "de" / "a.txt")
    (folder / "de" / "loop").symlink_to(folder / "de")
    (folder / "de" / "circle.txt").symlink_to(folder / "de" / "circle.txt")

    assert len(label_folder(folder, load_policy(folder))) == 3 + 1


@pytest.mark.parametrize(
    ("old", "new", "error_type", "cause"),
    [
        ("version = 2", "version = 3", PolicyError, "version 3 is not one this program knows"),
        ("version = 2", "version = 1", PolicyError, "uses = "),
        ('uses = ["shared-base", "evaluation"]', "", PolicyError, "uses"),
        ('uses = ["shared-base", "evaluation"]', 'uses = ["anything"]', PolicyError, "uses"),
        ("version = 2", "", PolicyError, "version"),
        ('label = "sovereign"', "", UnlabelledDataError, "label"),
        ('label = "sovereign"', 'label = "secret"', PolicyError, "label"),
        ('licence = "GPL-2.0"', "", PolicyError, "licence"),
        ('licence = "GPL-2.0"', 'licence = " "', PolicyError, "licence"),
        ('residency = "DE"', "", PolicyError, "residency"),
        ('residency = "DE"', 'residency = "Germany"', PolicyError, "residency"),
        ('language = "de"', "", PolicyError, "language"),
        ('files = ["de/**/*.txt"]', "files = []", PolicyError, "files"),
        ('"de/**/*.txt"', '"../*.txt"', PolicyError, "leaves the data folder"),
        ('"de/**/*.txt"', '"de/../../x.txt"', PolicyError, "leaves the data folder"),
        ('"de/**/*.txt"', '"/etc/*.txt"', PolicyError, "leaves the data folder"),
        ("version = 2", 'version = 2\nisolation = "total"', PolicyError, "isolation is 'total', not one of none"),
        ('name = "manuals"', 'name = "notes"', PolicyError, "two data sets"),
        ('name = "manuals"', 'name = "manuals"\nlabell = "open"', PolicyError, "labell"),
        ("[[dataset]]", "[[dataset", PolicyError, "not TOML"),
        pytest.param("version = 2", "version = " + "[" * 100_000, PolicyError, "not TOML", id="deeply nested"),
    ],
)
def test_a_bad_policy_is_refused_and_the_key_named(
    folder: Path, old: str, new: str, error_type: type[PolicyError], cause: str
) -> None:
    with pytest.raises(error_type, match=cause) as caught:
        load_policy(folder, POLICY.replace(old, new, 1))

    assert type(caught.value) is error_type
    assert str(folder / "policy.toml") in str(caught.value)
    assert "\n" not in str(caught.value)


def test_policy_that_is_not_utf8_is_refused(folder: Path) -> None:
    (folder / "policy.toml").write_bytes((HEADER + GERMAN.replace("manuals", "Bücher")).encode("cp1252"))

    with pytest.raises(PolicyError, match=r"line 4: not UTF-8 text.*save it as UTF-8"):
        read_policy(folder / "policy.toml")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_policy_may_come_from_any_editor(folder: Path, encoding: str) -> None:
    digest = load_policy(folder).digest

    (folder / "policy.toml").write_bytes(POLICY.replace("\n", "\r\n").encode(encoding))

    assert read_policy(folder / "policy.toml").digest == digest


@pytest.mark.parametrize(
    ("old", "new", "choices"),
    [
        ('"sovereign"', '"secret"', "open | controlled | sovereign | private"),
        ('"evaluation"', '"fun"', "shared-base | sovereign-build | evaluation"),
        ('language = "de"', 'language = "de"\nprivacy = "hope"', "licence | dp | secagg | enclave"),
        ("epsilon = 3.0", 'epsilon = 3.0\nunit = "member"', "sequence | document"),
    ],
)
def test_error_for_an_invalid_value_lists_the_valid_ones(folder: Path, old: str, new: str, choices: str) -> None:
    with pytest.raises(PolicyError) as caught:
        load_policy(folder, (POLICY + DP_TABLE).replace(old, new, 1))

    assert choices in str(caught.value)


def test_data_set_name_may_have_emoji(folder: Path) -> None:
    name = "Reden\u00a0🗳️ 2024"

    assert load_policy(folder, HEADER + GERMAN.replace("manuals", name)).datasets[0].name == name


@pytest.mark.parametrize("name", ["a\\u0007b", "a\\nb", "a\u202eb", "a\u2028b"])
def test_data_set_name_may_have_no_control_characters(folder: Path, name: str) -> None:
    with pytest.raises(PolicyError, match="control characters"):
        load_policy(folder, HEADER + GERMAN.replace("manuals", name))


def test_encoding_changes_the_digest_only_if_it_is_given(folder: Path) -> None:
    without_encoding = load_policy(folder, HEADER + GERMAN)
    with_encoding = load_policy(folder, HEADER + GERMAN + 'encoding = "shift_jis"\n')

    # Ledgers name policies by their digests, so an optional key must not change those of existing policies.
    assert without_encoding.digest == "dfefcd98179458fe9171fdeba3bc9a0351e54145e0f36eea4e84f1c631480fce"
    assert with_encoding.digest != without_encoding.digest
    assert with_encoding.datasets[0].encoding == "shift_jis"


@pytest.mark.parametrize("encoding", ["klingon", "hex", "a\\u0000b"])
def test_encoding_must_be_a_python_codec_for_text(folder: Path, encoding: str) -> None:
    with pytest.raises(PolicyError, match="not a code page"):
        load_policy(folder, HEADER + GERMAN + f'encoding = "{encoding}"\n')


def test_policy_is_found_in_the_data_folder_unless_another_is_named(folder: Path, tmp_path: Path) -> None:
    named = tmp_path / "mine.toml"
    named.write_text(HEADER + GERMAN)

    assert find_policy(folder, named) == named
    assert find_policy(folder, None) == folder / "policy.toml"


def test_missing_policy_is_refused(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        find_policy(folder, tmp_path / "mine.toml")

    (folder / "policy.toml").unlink()
    with pytest.raises(UnlabelledDataError, match="without a label is refused"):
        find_policy(folder, None)


def test_labels_are_ordered_by_how_much_they_forbid() -> None:
    for labels in permutations(Label):
        assert strictest(labels) is Label.PRIVATE
    assert strictest([Label.CONTROLLED, Label.OPEN]) is Label.CONTROLLED
    assert strictest([Label.SOVEREIGN, Label.CONTROLLED]) is Label.SOVEREIGN
    with pytest.raises(ValueError):
        strictest([])


@given(st.lists(st.sampled_from(Label), min_size=1), st.lists(st.sampled_from(Label), min_size=1))
def test_mixing_in_more_data_never_loosens(labels: list[Label], more_labels: list[Label]) -> None:
    assert strictest(labels + more_labels).tightness >= strictest(labels).tightness


def test_a_policy_may_demand_a_level_of_isolation(folder: Path) -> None:
    assert load_policy(folder).isolation == "none"
    for level in LEVELS:
        assert load_policy(folder, f'{HEADER}isolation = "{level}"\n{GERMAN}').isolation == level


EDITS_AND_REASON_CODES = [
    ("version = 2", "version = 3", "unknown_version"),
    ("version = 2", "version = 1", "unknown_version"),
    ("version = 2", "", "missing_field"),
    ('label = "sovereign"', 'label = "secret"', "unknown_label"),
    ('label = "sovereign"', "", "unlabelled"),
    ('licence = "GPL-2.0"', "", "missing_field"),
    ('name = "manuals"', 'name = "manuals"\nlabell = "open"', "unknown_key"),
    ("version = 2", "version = 2\nbeta = true", "unknown_key"),
    ('uses = ["shared-base", "evaluation"]', "", "missing_field"),
    ('uses = ["shared-base", "evaluation"]', 'uses = ["fun"]', "bad_value"),
    ('language = "de"', 'language = "de"\nprivacy = "hope"', "bad_value"),
    ('language = "de"', 'language = "de"\nprivacy = "dp"', "bad_value"),
    ('language = "de"', f'language = "{"d" * 201}"', "bad_value"),
    ("[[dataset]]", "[[dataset", "not_toml"),
]


@pytest.mark.parametrize(("old", "new", "code"), EDITS_AND_REASON_CODES)
def test_every_refusal_has_its_reason_code(folder: Path, old: str, new: str, code: str) -> None:
    with pytest.raises(PolicyError) as caught:
        load_policy(folder, POLICY.replace(old, new, 1))

    assert caught.value.code == code
    assert str(caught.value).endswith(f"[{code}]")


DP_POLICY = HEADER + GERMAN.replace("uses =", 'privacy = "dp"\nuses =') + FRENCH + DP_TABLE


def test_differential_privacy_protects_sequences_by_default(folder: Path) -> None:
    rules = load_policy(folder, DP_POLICY).dp

    assert rules is not None
    assert (rules.epsilon, rules.unit) == (3.0, "sequence")


def test_differential_privacy_needs_a_sound_epsilon_and_unit(folder: Path) -> None:
    for epsilon in ("0.0", "-1.0", "nan", "inf", '"3"'):
        with pytest.raises(PolicyError, match="epsilon"):
            load_policy(folder, DP_POLICY.replace("epsilon = 3.0", f"epsilon = {epsilon}"))
    with pytest.raises(PolicyError, match="unit"):
        load_policy(folder, DP_POLICY + 'unit = "member"\n')


def test_digest_depends_on_content_but_not_on_formatting_or_location(folder: Path, tmp_path: Path) -> None:
    digest = load_policy(folder).digest

    assert len(digest) == 64
    assert load_policy(tmp_path, POLICY.replace("\n\n", "\n# a remark\n\n")).digest == digest
    assert load_policy(tmp_path, POLICY.replace("sovereign", "controlled")).digest != digest


@given(st.binary(max_size=400) | st.text(max_size=400).map(str.encode))
def test_no_bytes_are_a_policy_by_accident(content: bytes) -> None:
    try:
        policy = _decode(content, Path("p"))
    except PolicyError as error:
        assert error.code in tuple(Reason)
    else:
        assert policy.version == 2
        assert policy.datasets == ()


@given(index=st.integers(0, len(POLICY.splitlines()) - 1), is_doubled=st.booleans())
def test_a_policy_with_any_line_lost_or_doubled_is_refused_or_as_strict(index: int, is_doubled: bool) -> None:
    lines = POLICY.splitlines()
    if is_doubled:
        lines.insert(index, lines[index])
    else:
        del lines[index]

    try:
        policy = _decode("\n".join(lines).encode(), Path("p"))
    except PolicyError:
        return

    assert [dataset.label for dataset in policy.datasets] == [Label.SOVEREIGN, Label.OPEN]
    assert all(dataset.uses for dataset in policy.datasets)


def decode_dataset(table: str) -> Dataset:
    return _decode(f"version = {POLICY_VERSION}\n{table}".encode(), Path("policy.toml")).datasets[0]


@pytest.mark.parametrize("label", list(Label))
@pytest.mark.parametrize("privacy", list(Privacy))
def test_evaluation_only_data_is_held_out_if_its_verdict_may_leave(label: Label, privacy: Privacy) -> None:
    """A peer scores proposed models on *held-out* data and votes on them, which reveals a little about that data."""
    table = GERMAN.replace('"sovereign"', f'"{label.value}"').replace('["shared-base", "evaluation"]', '["evaluation"]')
    dataset = decode_dataset(table + f'privacy = "{privacy.value}"')
    needs_no_protection = privacy is Privacy.LICENCE

    # Private data must allow votes explicitly.
    assert is_held_out(dataset) == (needs_no_protection and label is not Label.PRIVATE)
    assert is_held_out(msgspec.structs.replace(dataset, votes=True)) == needs_no_protection
    assert is_held_out_without_votes(dataset) != is_held_out(dataset)

    # Data that is trained on is never held out.
    also_trained = msgspec.structs.replace(dataset, uses=(Use.EVALUATION, Use.SHARED_BASE))
    assert not is_held_out_without_votes(also_trained)
    assert not is_held_out(also_trained)
    assert not is_held_out(msgspec.structs.replace(dataset, uses=(Use.SOVEREIGN_BUILD,)))
