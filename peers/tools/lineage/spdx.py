"""A statement as SPDX 3.0.1 in JSON-LD, made with the published model's own classes.

The model is an `ai_AIPackage` with its files. Each data set is a `dataset_DatasetPackage`, and each parent a package
that the model descends from. Those classes carry the specification's SHACL constraints (types, cardinalities,
patterns). The constraints are checked when the document is written, and again when it is read back for validation.

The document claims conformance with the core, software and AI profiles, but not with the Dataset profile. That profile
also asks when data was built and released, which no record here says. These fields hold the time of the statement, when
the data existed already. A comment in the document says so.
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
"""Colours of the traffic light protocol, as the Dataset profile uses them."""

_NO_LICENCE_STATED = "https://spdx.org/rdf/3.0.1/terms/ExpandedLicensing/NoAssertionLicense"


def document(statement: Statement, signer: PeerId) -> bytes:
    """The JSON-LD document, validated.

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
        objects = _Document(spdx, statement, signer).objects()
        spdx.JSONLDSerializer().write(objects, data, indent=2)
    except (ValueError, TypeError) as error:
        raise LineageError(f"the statement cannot be told in SPDX: {error}") from None
    validate(data.getvalue())
    return data.getvalue() + b"\n"


def validate(data: bytes) -> None:
    """Reads a document as any consumer would, and writes it again.

    Reading checks the types, writing checks that no required field is missing. Raises LineageError with the broken
    constraint.
    """
    from spdx_python_model import LoadError, load_data

    try:
        model, objects = load_data(json.loads(data))
        missing = objects.link()
        model.JSONLDSerializer().write(objects, BytesIO())
    except (LoadError, ValueError, TypeError, KeyError) as error:
        raise LineageError(f"the SPDX document does not hold: {error}") from None
    if missing:
        raise LineageError(f"the SPDX document speaks of what is not in it: {min(missing)}")


class _Document:
    """Makes the elements of one document. Their ids follow from the model's digest."""

    def __init__(self, spdx: Any, statement: Statement, signer: PeerId) -> None:
        self._spdx = spdx
        self._statement = statement
        self._lineage = statement.predicate
        self._place = f"urn:tapestry-swarm:spdx:{describe.fingerprint(statement)}"
        self._created = describe.made_at(self._lineage)
        self._info = spdx.CreationInfo(specVersion=SPEC_VERSION, created=self._created)
        self._elements: list[Any] = []
        self._signer = self._keep(spdx.Agent, "signer", name=signer)
        tool = self._keep(spdx.Tool, "tool", name=f"{DISTRIBUTION} {self._lineage.code.version}")
        self._info.createdBy = [self._signer]
        self._info.createdUsing = [tool]

    def objects(self) -> Any:
        spdx, lineage = self._spdx, self._lineage
        model = self._keep(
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
            ai_metric=[spdx.DictionaryEntry(key=each.name, value=f"{each.value:.9g}") for each in lineage.evaluation],
        )
        for kind in ("hasConcludedLicense", "hasDeclaredLicense"):  # the AI profile asks for both
            self._relate(kind, model, kind, [_NO_LICENCE_STATED])
        self._add_files(model)
        self._add_parents(model)
        self._add_data(model)
        profiles = spdx.ProfileIdentifierType
        claimed = [profiles.core, profiles.software, profiles.ai, profiles.simpleLicensing]
        bom = self._keep(
            spdx.software_Sbom, "bom", rootElement=[model], element=list(self._elements), profileConformance=claimed
        )
        self._keep(
            spdx.SpdxDocument,
            "document",
            name=describe.model_name(lineage),
            rootElement=[bom],
            element=list(self._elements),
            profileConformance=claimed,
        )
        return spdx.SHACLObjectSet([self._info, *self._elements])

    def _add_files(self, model: Any) -> None:
        spdx, files = self._spdx, list[Any]()
        for n, subject in enumerate(self._statement.subject):
            digests = subject.digest.items()
            hashes = [spdx.Hash(algorithm=getattr(spdx.HashAlgorithm, key), hashValue=value) for key, value in digests]
            files.append(self._keep(spdx.software_File, f"file-{n}", name=subject.name, verifiedUsing=hashes))
        self._relate("files", model, "contains", files)

    def _add_parents(self, model: Any) -> None:
        spdx, base, relation = self._spdx, self._lineage.base, self._lineage.frozen_relation
        package = partial(
            self._keep, spdx.software_Package, software_primaryPurpose=spdx.software_SoftwarePurpose.model
        )
        parents: list[Any] = []
        for n, parent in enumerate(self._lineage.parents):
            digests = ", ".join(f"{key} {value}" for key, value in parent.digest.items())
            parents.append(package(f"parent-{n}", name=parent.name, comment=f"{parent.relation}; {digests}"))
        self._relate("parents", model, "descendantOf", parents)
        if base.frozen:
            frozen = package("frozen", name=base.origin, comment=f"{relation}; {FROZEN_DIGEST} {base.frozen}")
            # An adapter is of no use without the frozen weights, and a merge has them in it.
            self._relate("frozen", model, "dependsOn" if relation == "adapter" else "descendantOf", [frozen])
            if base.licence:
                licence = self._licence("licence-frozen", base.licence)
                self._relate("licence-frozen", frozen, "hasDeclaredLicense", [licence])

    def _add_data(self, model: Any) -> None:
        spdx = self._spdx
        packages: list[Any] = []
        owners: dict[str, Any] = {}
        for n, source in enumerate(self._lineage.data):
            package = self._keep(
                spdx.dataset_DatasetPackage,
                f"data-{n}",
                name=describe.source_name(source),
                comment=f"known by the salted commitment {source.artifact_id}; label {source.visibility}; built "
                "and released no later than the dates here, which are the statement's",
                builtTime=self._created,
                releaseTime=self._created,
                originatedBy=[self._owner(source, owners)],
                software_downloadLocation=f"urn:tapestry-swarm:data:{source.artifact_id}",
                dataset_datasetType=[spdx.dataset_DatasetType.text],
                dataset_confidentialityLevel=getattr(
                    spdx.dataset_ConfidentialityLevelType, _CONFIDENTIALITY[source.visibility]
                ),
                dataset_intendedUse=", ".join(source.use_constraints),
                software_primaryPurpose=spdx.software_SoftwarePurpose.data,
            )
            licences = [self._licence(f"licence-{n}-{m}", text) for m, text in enumerate(source.rights)]
            if licences:
                self._relate(f"licences-{n}", package, "hasDeclaredLicense", licences)
            packages.append(package)
        if packages:
            self._relate("data", model, "trainedOn", packages)

    def _owner(self, source: DataSource, known: dict[str, Any]) -> Any:
        """The data's owner; the signer if the statement does not show the owner."""
        if not source.owner:
            return self._signer
        if source.owner not in known:
            known[source.owner] = self._keep(self._spdx.Agent, f"owner-{len(known)}", name=source.owner)
        return known[source.owner]

    def _licence(self, place: str, text: str) -> Any:
        """A licence expression. Rights without an SPDX name get a name of their own, which refers to their text."""
        keep = partial(self._keep, self._spdx.simplelicensing_LicenseExpression, place, name=text)
        if (expression := spdx_expression(text)) is not None:
            return keep(simplelicensing_licenseExpression=expression)
        kind = self._spdx.simplelicensing_SimpleLicensingText
        told = self._keep(kind, f"{place}-text", name=text, simplelicensing_licenseText=text)
        entry = self._spdx.DictionaryEntry(key=f"LicenseRef-{place}", value=told.spdxId)
        return keep(simplelicensing_licenseExpression=entry.key, simplelicensing_customIdToUri=[entry])

    def _relate(self, name: str, start: Any, kind: str, to: list[Any]) -> None:
        kinds = self._spdx.RelationshipType
        self._keep(
            self._spdx.Relationship, f"relation-{name}", from_=start, relationshipType=getattr(kinds, kind), to=to
        )

    def _keep(self, kind: Any, place: str, **fields: Any) -> Any:
        element = kind(spdxId=f"{self._place}:{place}")
        element.creationInfo = self._info
        for field, value in fields.items():
            setattr(element, field, value)  # each field is checked as it is set, and the error names it
        self._elements.append(element)
        return element
