"""A statement as a CycloneDX 1.6 ML-BOM: one `machine-learning-model` with its card, and its training data.

The document is written as plain JSON, since cyclonedx-python-lib has no classes for model cards. The library's copy of
the specification's JSON schema, in the strict variant, validates it first. The serial number follows from the model's
digest, so the same statement gives the same document.
"""

import json
from collections.abc import Iterator
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from peers.provenance.statement import FROZEN_DIGEST, DataSource, Lineage, Measure, Statement
from peers.tools.lineage import describe
from peers.tools.lineage.describe import spdx_expression
from swarm.errors import LineageError
from swarm.identity.peer_id import PeerId
from swarm.version import DISTRIBUTION

SPEC_VERSION = "1.6"
_HASHES = {"sha256": "SHA-256", "blake3": "BLAKE3"}


def document(statement: Statement, signer: PeerId) -> bytes:
    """The JSON document, validated.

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
    """Validates a document by the specification's JSON schema. Raises UsageError, or LineageError with the fault."""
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
        raise LineageError(f"the CycloneDX document does not hold: {fault.data.message}")


def _bom(statement: Statement, signer: PeerId) -> dict[str, Any]:
    lineage = statement.predicate
    place = f"urn:tapestry-swarm:model:{describe.fingerprint(statement)}"
    components = list(_components(lineage))
    return {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": SPEC_VERSION,
        "serialNumber": f"urn:uuid:{uuid5(NAMESPACE_URL, place)}",
        "version": 1,
        "metadata": {
            "timestamp": describe.made_at(lineage).isoformat().replace("+00:00", "Z"),
            "tools": {
                "components": [{"type": "application", "name": DISTRIBUTION, "version": lineage.code.version}],
            },
            "component": _model(statement, place, signer),
        },
        "components": components,
        "dependencies": [{"ref": place, "dependsOn": [each["bom-ref"] for each in components]}],
    }


def _model(statement: Statement, place: str, signer: PeerId) -> dict[str, Any]:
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
    return {
        "type": "machine-learning-model",
        "bom-ref": place,
        "name": describe.model_name(lineage),
        "version": describe.model_version(lineage),
        "description": describe.describe_training(lineage),
        "components": [
            {
                "type": "file",
                "name": subject.name,
                "hashes": [{"alg": _HASHES[name], "content": value} for name, value in subject.digest.items()],
            }
            for subject in statement.subject
        ],
        "modelCard": {
            "modelParameters": {
                "approach": {"type": "self-supervised"},
                "task": "text generation",
                "datasets": [{"ref": _data_ref(n)} for n in range(len(lineage.data))],
            },
            "quantitativeAnalysis": {
                "performanceMetrics": [
                    *map(_metric, lineage.evaluation),
                    *(_metric(each) | {"slice": stage.name} for stage in lineage.stages for each in stage.evaluation),
                ]
            },
        },
        "properties": _properties(*facts),
    }


def _components(lineage: Lineage) -> Iterator[dict[str, Any]]:
    """All that the model depends on: its parents, the frozen model, and the data sets."""
    base, model = lineage.base, {"type": "machine-learning-model"}
    for n, parent in enumerate(lineage.parents):
        properties = _properties(("relation", parent.relation), *parent.digest.items())
        yield {**model, "bom-ref": f"parent-{n}", "name": parent.name, "properties": properties}
    if base.frozen:
        licences = _licences((base.licence,)) if base.licence else []
        properties = _properties(("relation", lineage.frozen_relation), (FROZEN_DIGEST, base.frozen))
        yield {**model, "bom-ref": "frozen", "name": base.origin, "licenses": licences, "properties": properties}
    for n, source in enumerate(lineage.data):
        name, licences = describe.source_name(source), _licences(source.rights)
        yield {"type": "data", "bom-ref": _data_ref(n), "name": name, "data": [_data(source)], "licenses": licences}


def _licences(rights: tuple[str, ...]) -> list[dict[str, Any]]:
    """Licences by SPDX id if the schema knows it. The schema allows nothing beside a compound expression."""
    from cyclonedx.spdx import is_supported_id

    told = [spdx_expression(text) for text in rights]
    known = [text for text in told if text is not None]
    if len(known) == len(rights) and any(not is_supported_id(text) for text in known):
        return [{"expression": " AND ".join(f"({text})" if " " in text else text for text in known)}]
    return [
        {"license": {"id": licence} if licence is not None and is_supported_id(licence) else {"name": text}}
        for text, licence in zip(rights, told, strict=True)
    ]


def _data(source: DataSource) -> dict[str, Any]:
    shown = [("commitment", source.artifact_id), ("label", source.visibility), ("quality", source.quality)]
    shown += [("use", use) for use in source.use_constraints]
    shown += [("residency", code) for code in source.residency or ()]
    shown += [("protection", each) for each in source.privacy]
    shown += [("language", source.language)] if source.language else []
    data: dict[str, Any] = {
        "type": "dataset",
        "name": describe.source_name(source),
        "classification": source.visibility,
        "contents": {"properties": _properties(*shown)},
    }
    if source.owner:
        data["governance"] = {"owners": [{"organization": {"name": source.owner}}]}
    return data


def _metric(measure: Measure) -> dict[str, Any]:
    return {"type": f"{measure.name}{measure.unit and f' ({measure.unit})'}", "value": f"{measure.value:.9g}"}


def _properties(*facts: tuple[str, str]) -> list[dict[str, str]]:
    return [{"name": f"tapestry:{name}", "value": value} for name, value in facts]


def _data_ref(n: int) -> str:
    return f"data-{n}"
