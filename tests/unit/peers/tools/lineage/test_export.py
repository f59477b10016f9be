"""Exporting a lineage statement to other formats: each matches its schema and claims only what was recorded."""

import json
from pathlib import Path

import msgspec
import pytest

from peers.provenance.dsse import read_statement
from peers.provenance.statement import Measure
from peers.tools.lineage import cyclonedx, spdx
from swarm.errors import LineageError
from tests.long import LONG
from tests.unit.peers.tools.lineage.state_folders import ROUNDS, SECRET_NAME
from tests.unit.peers.tools.lineage.statements import flip_bit, rewrite_statement, sign_lineage, tapestry, with_lineage


@pytest.fixture
def model(state: Path, key: Path) -> Path:
    rewrite_statement(
        sign_lineage(state, key, "--tier", "consortium"), with_lineage(evaluation=(Measure(name="bpb", value=3.5),))
    )
    return state


def exported(model: Path, form: str, out: Path) -> str:
    tapestry("lineage", "export", model, "--format", form, "--out", out)
    text = out.read_text()
    assert SECRET_NAME not in text
    return text


def test_spdx_export_loads_with_the_spdx_library(model: Path, tmp_path: Path) -> None:
    from spdx_python_model import load_data, v3_0_1

    _, objects = load_data(json.loads(exported(model, "spdx", tmp_path / "m.spdx.json")))
    (package,) = objects.foreach_type(v3_0_1.ai_AIPackage)
    assert "Shared Base of round 5" in package.name
    assert package.ai_metric[0].value == "3.5"
    data = list(objects.foreach_type(v3_0_1.dataset_DatasetPackage))
    assert len(data) == 2
    for each in data:
        assert each.builtTime == each.releaseTime == package.releaseTime
        assert each.originatedBy
        assert each.software_downloadLocation.startswith("urn:tapestry-swarm:data:")
    licences = list(objects.foreach_type(v3_0_1.simplelicensing_LicenseExpression))
    assert {each.simplelicensing_licenseExpression for each in licences} == {"CC0-1.0"}
    kinds = {each.relationshipType.rpartition("/")[2] for each in objects.foreach_type(v3_0_1.Relationship)}
    assert {"trainedOn", "descendantOf", "contains", "hasDeclaredLicense"} <= kinds


@LONG
def test_cyclonedx_export_has_the_model_card_and_the_data_sets(model: Path, tmp_path: Path) -> None:
    bom = json.loads(exported(model, "cyclonedx", tmp_path / "m.cdx.json"))
    component = bom["metadata"]["component"]
    assert component["type"] == "machine-learning-model"
    assert bom["specVersion"] == "1.6"
    assert component["modelCard"]["quantitativeAnalysis"]["performanceMetrics"][0] == {"type": "bpb", "value": "3.5"}
    assert {each["ref"] for each in component["modelCard"]["modelParameters"]["datasets"]} == {"data-0", "data-1"}
    licences = [licence for each in bom["components"] for licence in each.get("licenses", [])]
    assert licences
    assert all(each == {"license": {"id": "CC0-1.0"}} for each in licences)


def test_spdx_and_free_text_licences_are_valid_in_both_formats(model: Path) -> None:
    rights = ("cc-by-4.0", "MIT OR Apache-2.0", "by contract 7, for research")
    signer, found = read_statement(model / "shared-base" / "statement.dsse.json")
    sources = (msgspec.structs.replace(found.predicate.data[0], rights=rights, owner="ada"),)
    lineage = msgspec.structs.replace(found.predicate, data=sources)
    statement = msgspec.structs.replace(found, predicate=lineage)

    graph = json.loads(spdx.document(statement, signer))["@graph"]
    told = {each["name"]: each for each in graph if each["type"] == "simplelicensing_LicenseExpression"}
    assert told["cc-by-4.0"]["simplelicensing_licenseExpression"] == "CC-BY-4.0"
    assert told["MIT OR Apache-2.0"]["simplelicensing_licenseExpression"] == "MIT OR Apache-2.0"
    (own,) = told[rights[2]]["simplelicensing_customIdToUri"]
    assert told[rights[2]]["simplelicensing_licenseExpression"] == own["key"]
    (text,) = [each for each in graph if each["type"] == "simplelicensing_SimpleLicensingText"]
    assert (text["spdxId"], text["simplelicensing_licenseText"]) == (own["value"], rights[2])

    def licences(*rights: str) -> object:
        each = msgspec.structs.replace(lineage, data=(msgspec.structs.replace(sources[0], rights=rights),))
        bom = json.loads(cyclonedx.document(msgspec.structs.replace(statement, predicate=each), signer))
        return bom["components"][-1]["licenses"]

    assert licences("cc-by-4.0", rights[2]) == [{"license": {"id": "CC-BY-4.0"}}, {"license": {"name": rights[2]}}]
    assert licences("MIT", rights[1]) == [{"expression": "MIT AND (MIT OR Apache-2.0)"}]


def test_the_eu_summary_invents_nothing(model: Path, tmp_path: Path) -> None:
    text = exported(model, "eu-summary", tmp_path / "m.md")
    assert "CC0-1.0" in text
    assert text.count("not known") > 12
    summary = json.loads(exported(model, "eu-summary", tmp_path / "m.json"))["summary"]
    general = summary["1. General information"]
    sources = summary["2. List of data sources"]
    for question in ("names of crawlers", "models on the market that generated synthetic data"):
        assert sources[question] == "not known"
    assert any("top 10 %" in question for question in sources)
    assert any("3 %" in question for question in sources)
    processing = summary["3. Relevant aspects of data processing"]
    assert processing["signatory to the Code of Practice for general-purpose AI models"] == "not known"
    assert "not known" in general["latest date of data acquisition"]
    assert not any("personal data" in question for part in summary.values() for question in part)
    told = read_statement(model / "shared-base" / "statement.dsse.json")[1].predicate.rounds
    tokens = sum(participant.tokens for span in told for participant in span.roster)
    assert tokens > 0
    assert general["training data size"].startswith(f"{tokens:,} tokens in {ROUNDS} rounds")
    assert general["languages of the data"] == "de"
    assert summary["2. Data source 1"]["language"] == "de"
    assert {"1. General information", "2. List of data sources", "3. Relevant aspects of data processing"} <= set(
        summary
    )


def test_public_tier_marks_the_fields_that_it_hides(state: Path, key: Path, tmp_path: Path) -> None:
    sign_lineage(state, key)
    text = exported(state, "eu-summary", tmp_path / "m.md")
    assert "not shown to the public tier" in text
    assert "CC0-1.0" not in text
    assert "| languages of the data | not shown to the public tier" in text


def test_statement_that_fails_verification_is_not_exported(model: Path, tmp_path: Path) -> None:
    flip_bit(model / "shared-base" / "base.safetensors", -1)
    cause = tapestry("lineage", "export", model, "--format", "spdx", "--out", tmp_path / "m.json", code=1)
    assert "is not the file that was signed" in cause
    assert not (tmp_path / "m.json").exists()
    tapestry("lineage", "export", model, "--format", "csv", "--out", tmp_path / "m.json", code=2)


def test_schema_validation_rejects_invalid_documents(model: Path, tmp_path: Path) -> None:
    bom = json.loads(exported(model, "cyclonedx", tmp_path / "m.cdx.json"))
    bom["metadata"]["component"]["modelCard"]["approach"] = "none"
    with pytest.raises(LineageError, match="CycloneDX"):
        cyclonedx.validate(json.dumps(bom))
    document = json.loads(exported(model, "spdx", tmp_path / "m.spdx.json"))
    document["@graph"] = [each for each in document["@graph"] if not each.get("spdxId", "").endswith(":signer")]
    with pytest.raises(LineageError, match="refers to an element that is not in it"):
        spdx.validate(msgspec.json.encode(document))
    for each in document["@graph"]:
        if each["type"] == "Relationship":
            del each["to"]
    with pytest.raises(LineageError, match="is invalid"):
        spdx.validate(msgspec.json.encode(document))
