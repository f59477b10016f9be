"""Tests `tapestry lineage export`, which converts the signed statement of a model's origin into standard formats.

The formats are two bills of materials, SPDX and CycloneDX, and the EU's summary of training content. Each must match
its schema, and claim only what was recorded. A statement's *tier* names its readers: other members ("consortium") see
more about the data than the public. The fixture `state` is the folder of a peer that has trained on two data sets.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from peers.provenance.dsse import read_statement
from peers.provenance.statement import Measure, Statement
from peers.tools.lineage import cyclonedx, spdx
from swarm.errors import LineageError
from tests.command_line import tapestry
from tests.long import LONG
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, ROUNDS, SECRET_NAME
from tests.unit.peers.tools.lineage.statements import flip_bit, read_lineage, resign_statement, sign_lineage

STATEMENT = "shared-base/statement.dsse.json"
FREE_TEXT_LICENCE = "by contract 7, for research"


@pytest.fixture
def signed_state(state: Path, key: Path) -> Path:
    """The state folder with a statement for the consortium, which has one score."""
    statement_file = sign_lineage(state, key, "--tier", "consortium")
    lineage = replace(read_lineage(statement_file), evaluation=(Measure(name="bpb", value=3.5),))
    resign_statement(statement_file, lineage)
    return state


def export_text(state: Path, format_name: str, suffix: str) -> str:
    """Export the state folder's statement, and check that the result does not name the private data set."""
    out = state.with_name(f"{format_name}{suffix}")
    tapestry("lineage", "export", state, "--format", format_name, "--out", out)
    text = out.read_text()
    assert SECRET_NAME not in text
    return text


def export_json(state: Path, format_name: str) -> Any:
    return json.loads(export_text(state, format_name, ".json"))


def test_spdx_export_loads_with_the_spdx_library(signed_state: Path) -> None:
    from spdx_python_model import load_data, v3_0_1

    _, objects = load_data(export_json(signed_state, "spdx"))

    (model,) = objects.foreach_type(v3_0_1.ai_AIPackage)
    assert f"Shared Base of round {ROUNDS}" in model.name
    assert model.ai_metric[0].value == "3.5"

    datasets = list(objects.foreach_type(v3_0_1.dataset_DatasetPackage))
    assert len(datasets) == 2
    for dataset in datasets:
        assert dataset.builtTime == dataset.releaseTime == model.releaseTime
        assert dataset.originatedBy
        assert dataset.software_downloadLocation.startswith("urn:tapestry-swarm:data:")

    licences = objects.foreach_type(v3_0_1.simplelicensing_LicenseExpression)
    assert {licence.simplelicensing_licenseExpression for licence in licences} == {"CC0-1.0"}
    relationships = objects.foreach_type(v3_0_1.Relationship)
    relationship_types = {relationship.relationshipType.rpartition("/")[2] for relationship in relationships}
    assert {"trainedOn", "descendantOf", "contains", "hasDeclaredLicense"} <= relationship_types


@LONG
def test_cyclonedx_export_has_the_model_card_and_the_data_sets(signed_state: Path) -> None:
    document = export_json(signed_state, "cyclonedx")

    assert document["specVersion"] == "1.6"
    model = document["metadata"]["component"]
    assert model["type"] == "machine-learning-model"
    card = model["modelCard"]
    assert card["quantitativeAnalysis"]["performanceMetrics"][0] == {"type": "bpb", "value": "3.5"}
    assert {dataset["ref"] for dataset in card["modelParameters"]["datasets"]} == {"data-0", "data-1"}

    licences: list[object] = []
    for component in document["components"]:
        licences += component.get("licenses", [])
    assert licences
    assert all(licence == {"license": {"id": "CC0-1.0"}} for licence in licences)


def make_statement_with_licences(signed_state: Path, *licences: str) -> Statement:
    """Return the folder's statement with only one data set, which has these licences."""
    _, statement = read_statement(signed_state / STATEMENT)
    dataset = replace(statement.predicate.data[0], rights=licences, owner="ada")
    return replace(statement, predicate=replace(statement.predicate, data=(dataset,)))


def test_spdx_has_known_licences_by_id_and_others_as_text(signed_state: Path) -> None:
    statement = make_statement_with_licences(signed_state, "cc-by-4.0", "MIT OR Apache-2.0", FREE_TEXT_LICENCE)

    elements = json.loads(spdx.document(statement, OWN_IDENTITY.peer_id))["@graph"]

    licences = {
        element["name"]: element for element in elements if element["type"] == "simplelicensing_LicenseExpression"
    }
    assert licences["cc-by-4.0"]["simplelicensing_licenseExpression"] == "CC-BY-4.0"
    assert licences["MIT OR Apache-2.0"]["simplelicensing_licenseExpression"] == "MIT OR Apache-2.0"

    # Free text gets a custom id, which points to an element that holds the text.
    (custom_id,) = licences[FREE_TEXT_LICENCE]["simplelicensing_customIdToUri"]
    (text_element,) = [element for element in elements if element["type"] == "simplelicensing_SimpleLicensingText"]
    assert licences[FREE_TEXT_LICENCE]["simplelicensing_licenseExpression"] == custom_id["key"]
    assert text_element["spdxId"] == custom_id["value"]
    assert text_element["simplelicensing_licenseText"] == FREE_TEXT_LICENCE


@pytest.mark.parametrize(
    ("licences", "expected"),
    [
        (
            ("cc-by-4.0", FREE_TEXT_LICENCE),
            [{"license": {"id": "CC-BY-4.0"}}, {"license": {"name": FREE_TEXT_LICENCE}}],
        ),
        (("MIT", "MIT OR Apache-2.0"), [{"expression": "MIT AND (MIT OR Apache-2.0)"}]),
    ],
    ids=["an id and free text", "an expression joins all licences"],
)
def test_cyclonedx_has_a_list_of_licences_or_one_expression(
    licences: tuple[str, ...], expected: object, signed_state: Path
) -> None:
    statement = make_statement_with_licences(signed_state, *licences)

    document = json.loads(cyclonedx.document(statement, OWN_IDENTITY.peer_id))

    assert document["components"][-1]["licenses"] == expected


def test_the_eu_summary_invents_nothing(signed_state: Path) -> None:
    markdown = export_text(signed_state, "eu-summary", ".md")
    sections = export_json(signed_state, "eu-summary")["summary"]

    assert "CC0-1.0" in markdown
    assert markdown.count("not known") > 12

    # Each section maps the questions of the EU's template to their answers.
    general = sections["1. General information"]
    sources = sections["2. List of data sources"]
    processing = sections["3. Relevant aspects of data processing"]
    assert "not known" in general["latest date of data acquisition"]
    assert sources["names of crawlers"] == "not known"
    assert sources["models on the market that generated synthetic data"] == "not known"
    assert processing["signatory to the Code of Practice for general-purpose AI models"] == "not known"
    assert any("top 10 %" in question for question in sources)
    assert any("3 %" in question for question in sources)
    for questions in sections.values():
        assert not any("personal data" in question for question in questions)


def test_the_eu_summary_has_the_recorded_tokens_and_languages(signed_state: Path) -> None:
    tokens = 0
    for span in read_lineage(signed_state / STATEMENT).rounds:
        tokens += sum(participant.tokens for participant in span.roster)
    assert tokens > 0

    sections = export_json(signed_state, "eu-summary")["summary"]

    general = sections["1. General information"]
    assert general["training data size"].startswith(f"{tokens:,} tokens in {ROUNDS} rounds")
    assert general["languages of the data"] == "de"
    assert sections["2. Data source 1"]["language"] == "de"


def test_public_tier_marks_the_fields_that_it_hides(state: Path, key: Path) -> None:
    sign_lineage(state, key)

    markdown = export_text(state, "eu-summary", ".md")

    assert "| languages of the data | not shown to the public tier" in markdown
    assert "CC0-1.0" not in markdown


def test_statement_that_fails_verification_is_not_exported(signed_state: Path, tmp_path: Path) -> None:
    flip_bit(signed_state / "shared-base" / "base.safetensors", offset=-1)

    error = tapestry("lineage", "export", signed_state, "--format", "spdx", "--out", tmp_path / "out.json", code=1)

    assert "is not the file that was signed" in error
    assert not (tmp_path / "out.json").exists()


def test_an_unknown_format_is_wrong_usage(signed_state: Path, tmp_path: Path) -> None:
    error = tapestry("lineage", "export", signed_state, "--format", "csv", "--out", tmp_path / "out.json", code=2)

    assert "csv" in error


def test_cyclonedx_validation_rejects_an_unknown_field(signed_state: Path) -> None:
    document = export_json(signed_state, "cyclonedx")
    document["metadata"]["component"]["modelCard"]["approach"] = "none"

    with pytest.raises(LineageError, match="CycloneDX"):
        cyclonedx.validate(json.dumps(document))


def test_spdx_validation_rejects_a_missing_element_and_a_missing_field(signed_state: Path) -> None:
    document = export_json(signed_state, "spdx")

    document["@graph"] = [
        element for element in document["@graph"] if not element.get("spdxId", "").endswith(":signer")
    ]
    with pytest.raises(LineageError, match="refers to an element that is not in it"):
        spdx.validate(json.dumps(document).encode())

    for element in document["@graph"]:
        if element["type"] == "Relationship":
            del element["to"]
    with pytest.raises(LineageError, match="is invalid"):
        spdx.validate(json.dumps(document).encode())
