"""Exports a lineage statement as the public summary of training content in the EU's AI Act (Article 53(1)(d)).

The parts and questions follow the Commission's template of July 2025: general information, data sources by category,
and aspects of data processing. All answers come from the statement. Where it has none, the summary says "not known",
and the model's provider has to answer. The summary does not judge anybody's obligations.

The statement is a signed account of where the model comes from (`peers.provenance.statement`). Its *tier* is the
audience that it was written for, and the public tier hides most facts about the data sets.
"""

import json
from collections import Counter

from peers.provenance.statement import DataSource, Lineage, Statement
from peers.tools.lineage import describe
from peers.tools.lineage.describe import NOT_KNOWN
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.entry import Tier

Answers = list[tuple[str, str]]
"""Pairs of a question and its answer."""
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
_FIRST_RANGE_TOKENS = 1_000_000_000
"""The upper end of the template's first range of sizes. The second ends at 10 trillion tokens."""
_HIDDEN = "not shown to the public tier of this statement"


def sections(statement: Statement, signer: PeerId) -> list[tuple[str, Answers]]:
    """Return the title of every part of the template, with its questions and answers."""
    lineage = statement.predicate
    parts = [
        ("1. General information", _general_answers(statement, signer)),
        ("2. List of data sources", _category_answers(lineage)),
    ]
    for number, source in enumerate(lineage.data, 1):
        parts.append((f"2. Data source {number}", _source_answers(source, lineage.tier)))
    parts.append(("3. Relevant aspects of data processing", _processing_answers(lineage)))
    return parts


def markdown(statement: Statement, signer: PeerId) -> bytes:
    """Return the summary as Markdown tables."""
    lines = ["# Public summary of training content", ""]
    for title, answers in sections(statement, signer):
        lines += [f"## {title}", "", "| question | answer |", "| --- | --- |"]
        lines += [f"| {_cell(question)} | {_cell(answer)} |" for question, answer in answers]
        lines.append("")
    return "\n".join(lines).encode()


def json_document(statement: Statement, signer: PeerId) -> bytes:
    """Return the summary as JSON, in which each title maps its questions to their answers."""
    summary = {title: dict(answers) for title, answers in sections(statement, signer)}
    text = json.dumps({"template": "Article 53(1)(d)", "summary": summary}, indent=2, ensure_ascii=False)
    return text.encode() + b"\n"


def _general_answers(statement: Statement, signer: PeerId) -> Answers:
    lineage = statement.predicate
    participants = [participant for span in lineage.rounds for participant in span.roster]
    members = sorted({participant.member for participant in participants})
    regions = sorted({participant.region for participant in participants})
    tokens = sum(participant.tokens for participant in participants)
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
        ("training data size, as a range of the template", _size_range(lineage, tokens)),
        ("types of content", NOT_KNOWN),
        ("latest date of data acquisition", f"{NOT_KNOWN}; nothing later than this statement"),
        ("whether data is still collected for this model", NOT_KNOWN),
        ("date when the data was first used for training", NOT_KNOWN),
        ("members that contributed updates", ", ".join(members) or "none"),
        ("languages of the data", _HIDDEN if lineage.tier is Tier.PUBLIC else languages),
        ("regions that contributed", ", ".join(regions) or NOT_KNOWN),
        ("other relevant characteristics of the data", NOT_KNOWN),
    ]


def _category_answers(lineage: Lineage) -> Answers:
    label_counts = Counter(source.visibility.value for source in lineage.data)
    labels = ", ".join(f"{count} {label}" for label, count in sorted(label_counts.items())) or "none"
    if lineage.kind == "shared-base":
        scope = "of the signer only: what other members trained on is on their own records"
    else:
        scope = "of the build; the Shared Base below it has a statement of its own"

    answers = [("data sets on record", f"{len(lineage.data)} ({labels}), {scope}")]
    for category, questions in _CATEGORIES.items():
        answers.append((category, f"{NOT_KNOWN}: labels do not say which data sets these are"))
        answers += [(question, NOT_KNOWN) for question in questions]
    return answers


def _source_answers(source: DataSource, tier: Tier) -> Answers:
    def if_absent(meaning: str) -> str:
        # A public statement omits these fields, so their absence means nothing there.
        return _HIDDEN if tier is Tier.PUBLIC else meaning

    unknown = if_absent(NOT_KNOWN)
    return [
        ("known by", f"salted commitment {source.artifact_id}"),
        ("name and content", "not shown in statements"),
        ("category of the template", NOT_KNOWN),
        ("label", source.visibility),
        ("language", source.language or unknown),
        ("permitted uses", ", ".join(source.use_constraints)),
        ("whose it is", source.owner or unknown),
        ("licences", ", ".join(source.rights) or unknown),
        ("may be used in", if_absent("anywhere") if source.residency is None else ", ".join(source.residency)),
        ("protections demanded", ", ".join(source.privacy) or if_absent("none")),
        ("period of collection", NOT_KNOWN),
        ("quality", source.quality),
    ]


def _processing_answers(lineage: Lineage) -> Answers:
    spent = lineage.privacy
    if spent is None:
        protection = "none on record for the signer's data"
    else:
        protection = (
            f"record-level differential privacy: epsilon {spent.epsilon:.6g}, delta {spent.delta:g}, "
            f"{spent.steps} steps"
        )
    return [
        ("signatory to the Code of Practice for general-purpose AI models", NOT_KNOWN),
        ("respect of reservations of rights (text and data mining opt-outs)", NOT_KNOWN),
        ("opt-out protocols and solutions that were honoured", NOT_KNOWN),
        ("removal of illegal content", NOT_KNOWN),
        ("other information: protection of records", protection),
        ("where data was processed", "on each peer's own machines; updates left them, data only as a shared corpus"),
        ("how it was trained", describe.describe_training(lineage)),
    ]


def _size_range(lineage: Lineage, tokens: int) -> str:
    if lineage.parents or lineage.stages:
        return f"{NOT_KNOWN}: what the model descends from, or a later stage, has data of its own"
    # Repetitions count, so the sum is only an upper bound of the data's size.
    if tokens < _FIRST_RANGE_TOKENS:
        return "less than 1 billion tokens"
    return f"{NOT_KNOWN}: repetitions are included"


def _cell(text: str) -> str:
    """Escape text for a cell of a Markdown table."""
    return text.replace("|", "\\|").replace("\n", " ")
