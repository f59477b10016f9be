"""Tests what `tapestry demo --build` reports, on made-up numbers.

After the shared run, each region makes a *build*: a model of its own, trained from the Shared Base on private text in
stages (`cpt` continues pretraining, `sft` and `dpo` fine-tune). A quality check accepts or refuses each stage, and a
signed *lineage* statement says where the model came from. Scores are in bits per byte, so lower is better.
"""

import io
from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace
from rich.console import Console

from peers.demo.builds import collect_own_scores, parse_lineage
from peers.demo.findings import describe_own_models
from peers.demo.peer import Destination
from peers.demo.report import write_report
from peers.demo.result import LedgerDuring, Left, LineageStage, Model, OwnLineage, OwnStage, Result, Sovereign
from peers.demo.screen import result_tables
from tests.unit.peers.demo.sample_result import ASIA, EU, LATE, SEA, ParsedPage, as_json_document, make_result

REGION_LANGUAGES = {"eu": ("de", "fr"), "east-asia": ("ja", "ko"), "southeast-asia": ("vi", "id")}
REGIONS = tuple(REGION_LANGUAGES)
ALL_LANGUAGES = ("de", "fr", "ja", "ko", "vi", "id")
STAGE_NAMES = ("cpt", "sft", "dpo")
UNTRAINED_BITS = 8.0
SHARED_BASE_BITS = 3.5
FOREIGN_LANGUAGE_BITS = 3.625
"""A region's own model is slightly worse than the Shared Base in the languages of the others."""
LEDGER_ROOT = "ef" * 32


def make_stage(name: str, region: str, *, gain_bits: float, refusal: str = "") -> OwnStage:
    """Return a stage that improves the region's languages by `gain_bits`. It is accepted unless it has a `refusal`."""
    after = dict.fromkeys(ALL_LANGUAGES, FOREIGN_LANGUAGE_BITS)
    for language in REGION_LANGUAGES[region]:
        after[language] = SHARED_BASE_BITS - gain_bits
    return OwnStage(
        name=name,
        method="lora",
        steps=120,
        data=tuple(f"{name} data, {language}" for language in REGION_LANGUAGES[region]),
        label="private",
        verdict="refused" if refusal else "accepted",
        reasons=(refusal,) if refusal else (),
        isolation="confined",
        loss=2.345,
        exposure_bits=2.5,
        before=dict.fromkeys(ALL_LANGUAGES, SHARED_BASE_BITS),
        after=after,
        seconds=20.0,
    )


def make_lineage(region: str) -> OwnLineage:
    """Return a lineage of three stages, each with two private data sets and a digest of its own."""
    stages = tuple(
        LineageStage(name=name, method="lora", result=f"{number}{region[0]}" * 32, labels=("private", "private"))
        for number, name in enumerate(STAGE_NAMES)
    )
    return OwnLineage(
        signer={"eu": EU, "east-asia": ASIA, "southeast-asia": LATE}[region],
        signer_is="in the roster of 12 of 12 rounds",
        run_id="12" * 32,
        round=12,
        state="34" * 32,
        contributed={"eu": 12, "east-asia": 12, "southeast-asia": 9},
        members={name: (f"member-{name}",) for name in REGIONS},
        stages=stages,
        records=12,
        means=11,
        is_base=True,
    )


def make_model(region: str, *stages: OwnStage, has_network: bool = False) -> Model:
    """Return the outcome of a region's build. It has weights and a lineage only if a stage was accepted."""
    has_weights = any(stage.verdict == "accepted" for stage in stages)
    return Model(
        member=region,
        jurisdiction="DE",
        build=f"/somewhere/{region}/build",
        own=REGION_LANGUAGES[region],
        digest="56" * 32 if has_weights else None,
        stages=stages,
        lineage=make_lineage(region) if has_weights else None,
        has_network=has_network,
    )


def make_outbound_traffic(*peers: str, changed_peer: str | None = None) -> Left:
    """Return what has left a region. Builds must send nothing, so only `changed_peer`'s ledger changes during them."""
    ledgers: dict[str, LedgerDuring] = {}
    for peer in peers:
        digest_after = "bb" if peer == changed_peer else "aa"
        ledgers[peer] = LedgerDuring(
            entries=345, root=LEDGER_ROOT, verdict="witnessed", before="aa", after=digest_after
        )
    return Left(
        by_kind={"sum": 4_200_000, "vote": 21_300},
        by_place={Destination.ABROAD: 4_200_000, Destination.BOOTSTRAP: 21_300},
        ledgers=ledgers,
    )


def make_result_with(models: Mapping[str, Model], changed_peer: str | None = None) -> Result:
    builds = Sovereign(
        state_zero="78" * 32,
        bits_per_byte=collect_own_scores(models, dict.fromkeys(ALL_LANGUAGES, UNTRAINED_BITS)),
        models=dict(models),
        left={
            "eu": make_outbound_traffic(EU),
            "east-asia": make_outbound_traffic(ASIA),
            "southeast-asia": make_outbound_traffic(SEA, LATE, changed_peer=changed_peer),
        },
        seconds=77.0,
    )
    return replace(make_result(), sovereign=builds)


def make_successful_result() -> Result:
    """Return a result in which every region's own model needs 3.25 bits per byte in its languages, 7.1 % fewer."""
    return make_result_with(
        {region: make_model(region, make_stage("cpt", region, gain_bits=0.25)) for region in REGIONS}
    )


def render_report(result: Result, folder: Path) -> str:
    """Return the report's HTML without its plots, which take long to draw."""
    without_plots = replace(result, rounds=(), loss={}, bytes_sent={}, bits_per_byte={})
    return write_report(as_json_document(without_plots), folder).read_text("utf-8")


def test_scores_come_from_the_last_accepted_stage() -> None:
    accepted = make_stage("cpt", "eu", gain_bits=0.25)
    refused = make_stage("sft", "eu", gain_bits=1.5, refusal="too much")
    models = {
        "eu": make_model("eu", accepted, refused),
        "east-asia": make_model("east-asia", make_stage("cpt", "east-asia", gain_bits=1.0, refusal="no good")),
    }
    untrained_bits = {"de": 8.0, "ja": 7.5}

    scores = collect_own_scores(models, untrained_bits)

    assert msgspec.to_builtins(scores) == {
        "de": {"base": 8.0, "shared": SHARED_BASE_BITS, "sovereign": {"eu": SHARED_BASE_BITS - 0.25}},
        "ja": {"base": 7.5, "shared": SHARED_BASE_BITS, "sovereign": {"eu": FOREIGN_LANGUAGE_BITS}},
    }


def test_the_page_shows_base_shared_base_and_own_models_per_language(tmp_path: Path) -> None:
    html = render_report(make_successful_result(), tmp_path)

    page = ParsedPage(html)
    for fact in (
        "fewer bits per byte, own models in their own languages7.1 %",
        "What each region takes home",
        "Shared Base",
        "eu's own model needs 3.250 bits per byte in German and French, the Shared Base 3.500: 7.1 % fewer.",
        "3.500 → 3.250",
        "cpt data",
        "confined",
        "What left each region",
        "4.2 MB",
        "21.3 kB",
        "every ledger is byte for byte the one from before the builds",
        "network namespaces with nothing in them",
        "11 of 12 rounds made again",
        "witnessed",
        LEDGER_ROOT[:12],
    ):
        assert fact in page.text
    assert "inside the region" not in page.text, "a destination without traffic is not listed"
    assert html.count("<strong>3.25</strong>") == len(ALL_LANGUAGES), "each language is bold for its own region"
    assert page.unclosed_tags == []


def test_the_drawing_of_the_lineage_has_every_stage_and_every_signature(tmp_path: Path) -> None:
    html = render_report(make_successful_result(), tmp_path)

    markup = html.partition("<figure>")[2].partition("</figure>")[0]
    drawing = ParsedPage(markup)
    assert drawing.unclosed_tags == []
    for fact in ("Initial weights", "Shared Base of round 12", "12 of 12 commit records verified", "9 updates"):
        assert fact in drawing.text
    for label in ("Private CPT", "SFT", "DPO", "Sovereign Model", "verified"):
        assert markup.count(f">{label}<") == len(REGIONS)
    assert drawing.text.count("2 private sets") == len(REGIONS) * len(STAGE_NAMES)
    for region in REGIONS:
        assert all(stage.result[:12] in drawing.text for stage in make_lineage(region).stages)

    # The drawing runs and loads nothing.
    assert drawing.addresses == []
    assert "script" not in markup
    assert "http" not in markup


def test_refused_stage_and_changed_ledger_are_reported(tmp_path: Path) -> None:
    worse_model = make_model(
        "eu", make_stage("cpt", "eu", gain_bits=-0.5), make_stage("sft", "eu", gain_bits=1.0, refusal="ko: forgotten")
    )
    no_model = make_model("east-asia", make_stage("cpt", "east-asia", gain_bits=1.0, refusal="a canary"))
    online_model = make_model("southeast-asia", make_stage("cpt", "southeast-asia", gain_bits=0.5), has_network=True)
    models = {"eu": worse_model, "east-asia": no_model, "southeast-asia": online_model}
    result = make_result_with(models, changed_peer=SEA)

    text = ParsedPage(render_report(result, tmp_path)).text

    assert "eu's own model needs 4.000 bits per byte in German and French, the Shared Base 3.500: 14.3 % more." in text
    assert "The quality check refused stage sft: ko: forgotten." in text
    assert "east-asia has no model of its own. The quality check refused stage cpt: a canary." in text
    column_headings = ("Language", "Base", "Shared Base", "eu", "southeast-asia")
    assert "".join(column_headings) in text
    assert "1 of 4 ledgers changed after the builds had begun." in text
    assert "so the commands had its network" in text
    assert text.count("unchanged") == 3
    assert "see the ledgers" in text
    assert next(describe_own_models(result)) in text


def test_everything_from_the_document_is_escaped(tmp_path: Path) -> None:
    markup = '<script>"&'
    stage = replace(make_stage("cpt", "eu", gain_bits=0.5), data=(markup,), isolation=markup)
    lineage = replace(make_lineage("eu"), signer=markup, signer_is=markup, members={markup: (markup,)})
    model = replace(make_model("eu", stage), lineage=lineage)

    html = render_report(make_result_with({"eu": model}), tmp_path)

    assert "<script" not in html
    assert ParsedPage(html).text.count(markup) == 3, "wherever the page shows these fields, they are plain text"


def test_the_terminal_marks_the_languages_of_a_model_with_a_star() -> None:
    console = Console(width=160, record=True, file=io.StringIO())

    console.print(result_tables(as_json_document(make_successful_result())))

    lines = console.export_text().splitlines()
    german_row = next(line for line in lines if line.startswith("│ de") and "*" in line)
    cells = [cell.strip() for cell in german_row.strip("│").split("│")]
    # The columns are the untrained model, the Shared Base, and the own models of the three regions.
    assert cells == ["de", "8.000", "3.500", "3.250*", "3.625", "3.625"]


def test_lineage_is_read_from_the_output_of_lineage_show_and_lineage_verify() -> None:
    early_roster = [
        {"peer": "p", "member": "member-eu", "region": "eu", "weight": 1, "rounds": 3},
        {"peer": "q", "member": "member-sea", "region": "sea", "weight": 1, "rounds": 0},
    ]
    late_roster = [{**participant, "rounds": 4} for participant in early_roster]
    predicate = {
        "base": {"run_id": "ab", "run_name": "r", "round": 7, "record": "", "state": "cd", "epoch": 0},
        "rounds": [{"first": 1, "last": 3, "roster": early_roster}, {"first": 4, "last": 7, "roster": late_roster}],
        "data": [{"artifact_id": "one", "visibility": "private"}],
        "stages": [{"name": "cpt", "method": "full", "parent": "", "result": "ef", "data": ["one"]}],
    }
    show_output = {"signer": "12D3", "statement": {"_type": "x", "predicate": predicate}}
    verify_output = {
        "valid": True,
        "signer_is": "named by the charter",
        "coverage": {"records": 7, "means": 2, "weights": False},
    }

    lineage = parse_lineage(show_output, verify_output)

    assert lineage == OwnLineage(
        signer="12D3",
        signer_is="named by the charter",
        run_id="ab",
        round=7,
        state="cd",
        contributed={"eu": 3 + 4, "sea": 0 + 4},
        members={"eu": ("member-eu",), "sea": ("member-sea",)},
        stages=(LineageStage(name="cpt", method="full", result="ef", labels=("private",)),),
        records=7,
        means=2,
        is_base=False,
    )
