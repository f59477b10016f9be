"""The public summary of training content that the EU's AI Act asks of general-purpose models (Article 53(1)(d)).

Parts and questions follow the Commission's template of July 2025: general information, data sources by category, and
aspects of data processing. All answers come from the statement. Questions that no record answers get "not known"; the
provider has to answer them. The summary judges no obligations.
"""

import json
from collections import Counter

from peers.provenance.statement import DataSource, Lineage, Statement
from peers.tools.lineage import describe
from peers.tools.lineage.describe import NOT_KNOWN
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.entry import Tier

Answers = list[tuple[str, str]]
_CATEGORIES = {
    "publicly available data sets": (
        "modalities of public data sets",
        "large public data sets (above 3 % of all public data of their modality)",
        "other public data sets, in general",
    ),
    "private, non-publicly available data sets obtained from third parties": (
        "data sets licensed commercially by rightsholders or their representatives",
        "modalities of licensed data sets",
        "private data sets obtained from other third parties",
        "modalities of other private data sets",
        "private data sets that are publicly known",
        "private data sets that are not publicly known, in general",
    ),
    "data crawled and scraped from online sources": (
        "names of crawlers",
        "purposes of crawlers",
        "behaviour of crawlers (robots.txt, paywalls, captchas)",
        "period of crawling",
        "kinds of content and sources crawled",
        "modalities of crawled data",
        "most relevant domain names crawled (top 10 % by size; for small providers top 5 % or 1,000)",
    ),
    "user data": (
        "data from users' interactions with the model",
        "data from users' interactions with the provider's other services",
        "description and modalities of user data",
    ),
    "synthetic data": (
        "modalities of synthetic data",
        "models on the market that generated synthetic data",
        "other models that generated synthetic data",
    ),
    "other sources of data": ("description of other sources",),
}
"""The template's categories with their questions. Labels do not say which category a data set belongs to."""
_MIN_RANGE_TOKENS = 1_000_000_000
"""Upper end of the template's first range. The others end at 10 trillion tokens and above."""
_HIDDEN = "not shown to the public tier of this statement"


def sections(statement: Statement, signer: PeerId) -> list[tuple[str, Answers]]:
    """Every part of the template with its questions and answers."""
    lineage = statement.predicate
    return [
        ("1. General information", _general(statement, signer)),
        ("2. List of data sources", _sources(lineage)),
        *((f"2. Data source {n}", _source(source, lineage.tier)) for n, source in enumerate(lineage.data, 1)),
        ("3. Relevant aspects of data processing", _processing(lineage)),
    ]


def markdown(statement: Statement, signer: PeerId) -> bytes:
    """The summary for people."""
    lines = ["# Public summary of training content", ""]
    for title, answers in sections(statement, signer):
        lines += [f"## {title}", "", "| question | answer |", "| --- | --- |"]
        lines += [f"| {_cell(question)} | {_cell(answer)} |" for question, answer in answers] + [""]
    return "\n".join(lines).encode()


def json_document(statement: Statement, signer: PeerId) -> bytes:
    """The summary for programs: title to question to answer."""
    content = {title: dict(answers) for title, answers in sections(statement, signer)}
    return (
        json.dumps({"template": "Article 53(1)(d)", "summary": content}, indent=2, ensure_ascii=False).encode() + b"\n"
    )


def _general(statement: Statement, signer: PeerId) -> Answers:
    lineage = statement.predicate
    participants = [participant for span in lineage.rounds for participant in span.roster]
    members, tokens = (
        sorted({participant.member for participant in participants}),
        sum(participant.tokens for participant in participants),
    )
    parents = [f"{parent.relation}: {parent.name}" for parent in lineage.parents]
    languages = ", ".join(sorted({source.language for source in lineage.data if source.language})) or NOT_KNOWN
    size = (
        f"{tokens:,} tokens in {lineage.base.round} rounds, as members reported them, repetitions included; the sizes "
        "of data sets are not shown in statements"
    )
    return [
        ("version of this summary", f"1, of the statement on {describe.fingerprint(statement)}"),
        ("date of the latest change of this summary", describe.made_at(lineage).date().isoformat()),
        ("links to earlier versions of this summary", NOT_KNOWN),
        ("provider name and contact details", f"{NOT_KNOWN}; the statement is signed by peer {signer}"),
        ("authorised representative in the Union", NOT_KNOWN),
        ("versioned model name", f"{describe.model_name(lineage)} ({describe.fingerprint(statement)})"),
        ("model dependencies", "; ".join([*parents, *describe.describe_origin(lineage)])),
        ("date of placing on the Union market", NOT_KNOWN),
        ("date of this statement", describe.made_at(lineage).isoformat()),
        ("modality", "text"),
        ("training data size", size),
        ("training data size, as a range of the template", _range(lineage, tokens)),
        ("types of content", NOT_KNOWN),
        ("latest date of data acquisition", f"{NOT_KNOWN}; nothing later than this statement"),
        ("whether data is still collected for this model", NOT_KNOWN),
        ("date when the data was first used for training", NOT_KNOWN),
        ("members that contributed updates", ", ".join(members) or "none"),
        ("languages of the data", _HIDDEN if lineage.tier is Tier.PUBLIC else languages),
        (
            "regions that contributed",
            ", ".join(sorted({participant.region for participant in participants})) or NOT_KNOWN,
        ),
        ("other relevant characteristics of the data", NOT_KNOWN),
    ]


def _sources(lineage: Lineage) -> Answers:
    labels = Counter(source.visibility.value for source in lineage.data)
    counted = ", ".join(f"{count} {label}" for label, count in sorted(labels.items())) or "none"
    scope = (
        "of the signer only: what other members trained on is on their own records"
        if lineage.kind == "shared-base"
        else "of the build; the Shared Base below it has a statement of its own"
    )
    answers = [("data sets on record", f"{len(lineage.data)} ({counted}), {scope}")]
    for category, questions in _CATEGORIES.items():
        answers.append((category, f"{NOT_KNOWN}: labels do not say which data sets these are"))
        answers += [(question, NOT_KNOWN) for question in questions]
    return answers


def _source(source: DataSource, tier: Tier) -> Answers:
    is_hidden = tier is Tier.PUBLIC
    unknown = _HIDDEN if is_hidden else NOT_KNOWN
    everywhere = _HIDDEN if is_hidden else "anywhere"
    return [
        ("known by", f"salted commitment {source.artifact_id}"),
        ("name and content", "not shown in statements"),
        ("category of the template", NOT_KNOWN),
        ("label", source.visibility),
        ("language", source.language or unknown),
        ("permitted uses", ", ".join(source.use_constraints)),
        ("whose it is", source.owner or unknown),
        ("licences", ", ".join(source.rights) or unknown),
        ("may be used in", everywhere if source.residency is None else ", ".join(source.residency)),
        ("protections demanded", ", ".join(source.privacy) or (_HIDDEN if is_hidden else "none")),
        ("period of collection", NOT_KNOWN),
        ("quality", source.quality),
    ]


def _processing(lineage: Lineage) -> Answers:
    spent = lineage.privacy
    dp = (
        f"record-level differential privacy: epsilon {spent.epsilon:.6g}, delta {spent.delta:g}, {spent.steps} steps"
        if spent is not None
        else "none on record for the signer's data"
    )
    return [
        ("signatory to the Code of Practice for general-purpose AI models", NOT_KNOWN),
        ("respect of reservations of rights (text and data mining opt-outs)", NOT_KNOWN),
        ("opt-out protocols and solutions that were honoured", NOT_KNOWN),
        ("removal of illegal content", NOT_KNOWN),
        ("other information: protection of records", dp),
        ("where data was processed", "on each peer's own machines; updates left them, data only as a shared corpus"),
        ("how it was trained", describe.describe_training(lineage)),
    ]


def _range(lineage: Lineage, tokens: int) -> str:
    if lineage.parents or lineage.stages:
        return f"{NOT_KNOWN}: what the model descends from, or a later stage, has data of its own"
    # Repetitions count, so the sum is only an upper bound of the data's size.
    return "less than 1 billion tokens" if tokens < _MIN_RANGE_TOKENS else f"{NOT_KNOWN}: repetitions are included"


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("\n", " ")
