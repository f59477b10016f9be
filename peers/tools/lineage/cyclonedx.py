"""Exports a model's lineage statement as a CycloneDX 1.6 bill of materials for machine learning (ML-BOM).

The statement is a signed account of where the model comes from (`peers.provenance.statement`).

The document has one `machine-learning-model` with its card, and lists the model's parents and training data. It is
built as plain JSON, since cyclonedx-python-lib has no classes for model cards, and is then validated against that
library's strict copy of the schema. The serial number derives from the model's digest, so the same statement always
gives the same document.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from peers.provenance.statement import FROZEN_DIGEST, DataSource, Lineage, Measure, Statement
from peers.tools.lineage import describe
from peers.tools.lineage.describe import spdx_expression
from swarm.errors import LineageError
from swarm.identity.peer_id import PeerId
from swarm.version import DISTRIBUTION

SPEC_VERSION = "1.6"
_HASH_NAMES = {"sha256": "SHA-256", "blake3": "BLAKE3"}
_MODEL_TYPE = "machine-learning-model"


def document(statement: Statement, signer: PeerId) -> bytes:
    """Return the validated JSON document.

    Raises:
        UsageError: cyclonedx-python-lib or its schema validation is not installed.
        LineageError: the document breaks the schema.
    """
    try:
        bom = _bom(statement, signer)
    except ModuleNotFoundError:
        raise describe.missing_package("cyclonedx-python-lib") from None
    data = json.dumps(bom, indent=2, ensure_ascii=False)
    validate(data)
    return data.encode() + b"\n"


def validate(data: str) -> None:
    """Validate a document against the specification's JSON schema. Raises UsageError or LineageError."""
    try:
        from cyclonedx.exception import MissingOptionalDependencyException
        from cyclonedx.schema import SchemaVersion
        from cyclonedx.validation.json import JsonStrictValidator, JsonValidationError
    except ModuleNotFoundError:
        raise describe.missing_package("cyclonedx-python-lib") from None
    try:
        fault = JsonStrictValidator(SchemaVersion.V1_6).validate_str(data)
    except MissingOptionalDependencyException:
        raise describe.missing_package("cyclonedx-python-lib[json-validation]") from None
    if isinstance(fault, JsonValidationError):
        raise LineageError(f"the CycloneDX document is invalid: {fault.data.message}")


def _bom(statement: Statement, signer: PeerId) -> dict[str, Any]:
    lineage = statement.predicate
    model_ref = f"urn:tapestry-swarm:model:{describe.fingerprint(statement)}"
    components = list(_dependencies(lineage))
    return {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": SPEC_VERSION,
        "serialNumber": f"urn:uuid:{uuid5(NAMESPACE_URL, model_ref)}",
        "version": 1,
        "metadata": {
            "timestamp": describe.made_at(lineage).isoformat().replace("+00:00", "Z"),
            "tools": {
                "components": [{"type": "application", "name": DISTRIBUTION, "version": lineage.code.version}],
            },
            "component": _model_component(statement, model_ref, signer),
        },
        "components": components,
        "dependencies": [{"ref": model_ref, "dependsOn": [component["bom-ref"] for component in components]}],
    }


def _model_component(statement: Statement, model_ref: str, signer: PeerId) -> dict[str, Any]:
    lineage = statement.predicate
    base = lineage.base
    facts = [
        ("signer", signer),
        ("run_id", base.run_id),
        ("round", str(base.round)),
        ("record", base.record),
        ("state", base.state),
        ("epoch", str(base.epoch)),
        ("code", lineage.code.digest),
    ]
    if base.origin:
        facts += [("origin", base.origin), ("origin_licence", base.licence or describe.NOT_KNOWN)]
    if lineage.privacy is not None:
        facts += [("epsilon", f"{lineage.privacy.epsilon:.9g}"), ("delta", f"{lineage.privacy.delta:g}")]

    metrics = [_metric(measure) for measure in lineage.evaluation]
    for stage in lineage.stages:
        metrics += [_metric(measure) | {"slice": stage.name} for measure in stage.evaluation]

    return {
        "type": _MODEL_TYPE,
        "bom-ref": model_ref,
        "name": describe.model_name(lineage),
        "version": describe.model_version(lineage),
        "description": describe.describe_training(lineage),
        "components": [_file_component(subject.name, subject.digest) for subject in statement.subject],
        "modelCard": {
            "modelParameters": {
                "approach": {"type": "self-supervised"},
                "task": "text generation",
                "datasets": [{"ref": _data_ref(index)} for index in range(len(lineage.data))],
            },
            "quantitativeAnalysis": {"performanceMetrics": metrics},
        },
        "properties": _properties(*facts),
    }


def _file_component(name: str, digests: Mapping[str, str]) -> dict[str, Any]:
    hashes = [{"alg": _HASH_NAMES[algorithm], "content": value} for algorithm, value in digests.items()]
    return {"type": "file", "name": name, "hashes": hashes}


def _dependencies(lineage: Lineage) -> Iterator[dict[str, Any]]:
    """Yield a component for everything that the model depends on: its parents, the frozen model and the data sets."""
    for index, parent in enumerate(lineage.parents):
        yield {
            "type": _MODEL_TYPE,
            "bom-ref": f"parent-{index}",
            "name": parent.name,
            "properties": _properties(("relation", parent.relation), *parent.digest.items()),
        }
    base = lineage.base
    if base.frozen:
        yield {
            "type": _MODEL_TYPE,
            "bom-ref": "frozen",
            "name": base.origin,
            "licenses": _licences((base.licence,)) if base.licence else [],
            "properties": _properties(("relation", lineage.frozen_relation), (FROZEN_DIGEST, base.frozen)),
        }
    for index, source in enumerate(lineage.data):
        yield {
            "type": "data",
            "bom-ref": _data_ref(index),
            "name": describe.source_name(source),
            "data": [_dataset(source)],
            "licenses": _licences(source.rights),
        }


def _licences(rights: tuple[str, ...]) -> list[dict[str, Any]]:
    """Convert licences to CycloneDX, which takes either a list of ids and names, or one SPDX expression alone."""
    from cyclonedx.spdx import is_supported_id

    expressions = [spdx_expression(text) for text in rights]
    valid = [expression for expression in expressions if expression is not None]
    if len(valid) == len(rights) and not all(map(is_supported_id, valid)):
        terms = [f"({expression})" if " " in expression else expression for expression in valid]
        return [{"expression": " AND ".join(terms)}]

    licences: list[dict[str, Any]] = []
    for text, expression in zip(rights, expressions, strict=True):
        if expression is not None and is_supported_id(expression):
            licences.append({"license": {"id": expression}})
        else:
            licences.append({"license": {"name": text}})
    return licences


def _dataset(source: DataSource) -> dict[str, Any]:
    facts = [("commitment", source.artifact_id), ("label", source.visibility), ("quality", source.quality)]
    facts += [("use", use) for use in source.use_constraints]
    facts += [("residency", code) for code in source.residency or ()]
    facts += [("protection", protection) for protection in source.privacy]
    if source.language:
        facts.append(("language", source.language))

    dataset: dict[str, Any] = {
        "type": "dataset",
        "name": describe.source_name(source),
        "classification": source.visibility,
        "contents": {"properties": _properties(*facts)},
    }
    if source.owner:
        dataset["governance"] = {"owners": [{"organization": {"name": source.owner}}]}
    return dataset


def _metric(measure: Measure) -> dict[str, Any]:
    name = f"{measure.name} ({measure.unit})" if measure.unit else measure.name
    return {"type": name, "value": f"{measure.value:.9g}"}


def _properties(*facts: tuple[str, str]) -> list[dict[str, str]]:
    """Convert facts for which CycloneDX has no field to properties in Tapestry's namespace."""
    return [{"name": f"tapestry:{name}", "value": value} for name, value in facts]


def _data_ref(index: int) -> str:
    return f"data-{index}"
