"""Exports a model's lineage statement as an SPDX 3.0.1 document in JSON-LD, using the classes of spdx-python-model.

The statement is a signed account of where the model comes from (`peers.provenance.statement`). The model becomes an
`ai_AIPackage` with its files. Each data set is a `dataset_DatasetPackage`, and each *parent*, a model that this one was
made from, is a package that it descends from. Those classes carry the specification's SHACL constraints (types,
cardinalities and patterns), which are checked when the document is written, and again when it is read back.

The document claims conformance with the core, software and AI profiles, but not with the Dataset profile. That profile
also asks when the data was built and released, which a statement does not say. These fields therefore hold the time of
the statement, by which the data existed, and a comment in the document says so.
"""

import json
from functools import partial
from io import BytesIO
from typing import Any

from peers.provenance.statement import FROZEN_DIGEST, DataSource, Statement
from peers.tools.lineage import describe
from peers.tools.lineage.describe import spdx_expression
from swarm.errors import LineageError
from swarm.identity.peer_id import PeerId
from swarm.version import DISTRIBUTION

SPEC_VERSION = "3.0.1"
_CONFIDENTIALITY = {"open": "clear", "controlled": "green", "sovereign": "amber", "private": "red"}
"""Maps data labels to the colours of the traffic light protocol, which the Dataset profile uses."""

_NO_LICENCE_STATED = "https://spdx.org/rdf/3.0.1/terms/ExpandedLicensing/NoAssertionLicense"


def document(statement: Statement, signer: PeerId) -> bytes:
    """Return the validated JSON-LD document.

    Raises:
        UsageError: spdx-python-model is not installed.
        LineageError: the document breaks a constraint.
    """
    try:
        from spdx_python_model import v3_0_1 as spdx
    except ModuleNotFoundError:
        raise describe.missing_package("spdx-python-model") from None
    data = BytesIO()
    try:
        objects = _DocumentBuilder(spdx, statement, signer).build()
        spdx.JSONLDSerializer().write(objects, data, indent=2)
    except (ValueError, TypeError) as error:
        raise LineageError(f"the statement cannot be expressed in SPDX: {error}") from None
    validate(data.getvalue())
    return data.getvalue() + b"\n"


def validate(data: bytes) -> None:
    """Validate a document by reading it as any consumer would, and writing it again.

    Reading checks the types, and writing checks that no required field is missing.

    Raises:
        LineageError: the document breaks a constraint.
    """
    from spdx_python_model import LoadError, load_data

    try:
        model, objects = load_data(json.loads(data))
        missing = objects.link()
        model.JSONLDSerializer().write(objects, BytesIO())
    except (LoadError, ValueError, TypeError, KeyError) as error:
        raise LineageError(f"the SPDX document is invalid: {error}") from None
    if missing:
        raise LineageError(f"the SPDX document refers to an element that is not in it: {min(missing)}")


class _DocumentBuilder:
    """Collects the elements of one document, whose ids derive from the model's digest."""

    def __init__(self, spdx: Any, statement: Statement, signer: PeerId) -> None:
        """Begin a document. `spdx` is the library's module, which the caller imports because it is optional."""
        self._spdx = spdx
        self._statement = statement
        self._lineage = statement.predicate
        self._namespace = f"urn:tapestry-swarm:spdx:{describe.fingerprint(statement)}"
        self._created = describe.made_at(self._lineage)
        self._info = spdx.CreationInfo(specVersion=SPEC_VERSION, created=self._created)
        self._elements: list[Any] = []
        self._signer = self._add(spdx.Agent, "signer", name=signer)
        tool = self._add(spdx.Tool, "tool", name=f"{DISTRIBUTION} {self._lineage.code.version}")
        self._info.createdBy = [self._signer]
        self._info.createdUsing = [tool]

    def build(self) -> Any:
        """Add all elements, and return them as a set that the library can serialise."""
        spdx = self._spdx
        model = self._add_model()
        self._add_files(model)
        self._add_parents(model)
        self._add_data(model)

        profile = spdx.ProfileIdentifierType
        profiles = [profile.core, profile.software, profile.ai, profile.simpleLicensing]
        bom = self._add(
            spdx.software_Sbom, "bom", rootElement=[model], element=list(self._elements), profileConformance=profiles
        )
        self._add(
            spdx.SpdxDocument,
            "document",
            name=describe.model_name(self._lineage),
            rootElement=[bom],
            element=list(self._elements),
            profileConformance=profiles,
        )
        return spdx.SHACLObjectSet([self._info, *self._elements])

    def _add_model(self) -> Any:
        spdx = self._spdx
        lineage = self._lineage
        metrics = [spdx.DictionaryEntry(key=score.name, value=f"{score.value:.9g}") for score in lineage.evaluation]
        model = self._add(
            spdx.ai_AIPackage,
            "model",
            name=describe.model_name(lineage),
            description=describe.describe_training(lineage),
            suppliedBy=self._signer,
            originatedBy=[self._signer],
            releaseTime=self._created,
            software_packageVersion=describe.model_version(lineage),
            software_downloadLocation=f"urn:tapestry-swarm:model:{describe.fingerprint(self._statement)}",
            software_primaryPurpose=spdx.software_SoftwarePurpose.model,
            ai_informationAboutTraining=describe.describe_training(lineage),
            ai_typeOfModel=["causal language model"],
            ai_metric=metrics,
        )
        for kind in ("hasConcludedLicense", "hasDeclaredLicense"):  # the AI profile asks for both
            self._add_relationship(kind, model, kind, [_NO_LICENCE_STATED])
        return model

    def _add_files(self, model: Any) -> None:
        spdx = self._spdx
        files: list[Any] = []
        for index, subject in enumerate(self._statement.subject):
            hashes = [
                spdx.Hash(algorithm=getattr(spdx.HashAlgorithm, algorithm), hashValue=value)
                for algorithm, value in subject.digest.items()
            ]
            files.append(self._add(spdx.software_File, f"file-{index}", name=subject.name, verifiedUsing=hashes))
        self._add_relationship("files", model, "contains", files)

    def _add_parents(self, model: Any) -> None:
        spdx = self._spdx
        add_package = partial(
            self._add, spdx.software_Package, software_primaryPurpose=spdx.software_SoftwarePurpose.model
        )
        parents: list[Any] = []
        for index, parent in enumerate(self._lineage.parents):
            digests = ", ".join(f"{key} {value}" for key, value in parent.digest.items())
            parents.append(add_package(f"parent-{index}", name=parent.name, comment=f"{parent.relation}; {digests}"))
        self._add_relationship("parents", model, "descendantOf", parents)

        base = self._lineage.base
        if not base.frozen:
            return
        relation = self._lineage.frozen_relation
        frozen = add_package("frozen", name=base.origin, comment=f"{relation}; {FROZEN_DIGEST} {base.frozen}")
        # An adapter is of no use without the frozen weights, whereas a merge contains them.
        self._add_relationship("frozen", model, "dependsOn" if relation == "adapter" else "descendantOf", [frozen])
        if base.licence:
            licence = self._add_licence("licence-frozen", base.licence)
            self._add_relationship("licence-frozen", frozen, "hasDeclaredLicense", [licence])

    def _add_data(self, model: Any) -> None:
        spdx = self._spdx
        packages: list[Any] = []
        owners: dict[str, Any] = {}
        for index, source in enumerate(self._lineage.data):
            confidentiality = getattr(spdx.dataset_ConfidentialityLevelType, _CONFIDENTIALITY[source.visibility])
            package = self._add(
                spdx.dataset_DatasetPackage,
                f"data-{index}",
                name=describe.source_name(source),
                comment=f"known by the salted commitment {source.artifact_id}; label {source.visibility}; built "
                "and released no later than the dates here, which are the statement's",
                builtTime=self._created,
                releaseTime=self._created,
                originatedBy=[self._owner_agent(source, owners)],
                software_downloadLocation=f"urn:tapestry-swarm:data:{source.artifact_id}",
                dataset_datasetType=[spdx.dataset_DatasetType.text],
                dataset_confidentialityLevel=confidentiality,
                dataset_intendedUse=", ".join(source.use_constraints),
                software_primaryPurpose=spdx.software_SoftwarePurpose.data,
            )
            licences = [
                self._add_licence(f"licence-{index}-{number}", text) for number, text in enumerate(source.rights)
            ]
            if licences:
                self._add_relationship(f"licences-{index}", package, "hasDeclaredLicense", licences)
            packages.append(package)
        if packages:
            self._add_relationship("data", model, "trainedOn", packages)

    def _owner_agent(self, source: DataSource, owners: dict[str, Any]) -> Any:
        """Return the element for the data's owner, adding it if it is new. A hidden owner appears as the signer."""
        if not source.owner:
            return self._signer
        if source.owner not in owners:
            owners[source.owner] = self._add(self._spdx.Agent, f"owner-{len(owners)}", name=source.owner)
        return owners[source.owner]

    def _add_licence(self, local_id: str, text: str) -> Any:
        """Add a licence expression. A licence without an SPDX name gets a `LicenseRef` that points to its text."""
        spdx = self._spdx
        add_expression = partial(self._add, spdx.simplelicensing_LicenseExpression, local_id, name=text)
        expression = spdx_expression(text)
        if expression is not None:
            return add_expression(simplelicensing_licenseExpression=expression)

        text_element = self._add(
            spdx.simplelicensing_SimpleLicensingText, f"{local_id}-text", name=text, simplelicensing_licenseText=text
        )
        entry = spdx.DictionaryEntry(key=f"LicenseRef-{local_id}", value=text_element.spdxId)
        return add_expression(simplelicensing_licenseExpression=entry.key, simplelicensing_customIdToUri=[entry])

    def _add_relationship(self, name: str, source: Any, kind: str, targets: list[Any]) -> None:
        relationship = getattr(self._spdx.RelationshipType, kind)
        self._add(self._spdx.Relationship, f"relation-{name}", from_=source, relationshipType=relationship, to=targets)

    def _add(self, element_class: Any, local_id: str, **fields: Any) -> Any:
        """Create an element with these fields, add it to the document, and return it."""
        element = element_class(spdxId=f"{self._namespace}:{local_id}")
        element.creationInfo = self._info
        for field, value in fields.items():
            setattr(element, field, value)  # each field is checked as it is set, and the error names it
        self._elements.append(element)
        return element
