"""One `tapestry data show` names every unreadable document, says how to continue without them, and prints any file."""

import json
import os
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from peers.cli.app import app
from tests.command_line import tapestry
from tests.unit.peers.data.data_folder import data_show_report, write_data_folder
from tests.unit.peers.data.packing import invoke_pack, pack_corpus, read_packed_texts, write_tokenizer
from tests.unit.peers.data.policies import write_open_policy
from tests.unit.peers.data.sample_documents import SCANNED_PAGE, make_docx, make_mail, make_mbox, make_pdf
from tests.unit.peers.documents.parser_faults import make_plain_mail

FILES = 'files = ["**/*.docx", "*.html", "*.mbox", "*.pdf", "*.eml", "*.jsonl"]'
BROKEN_NAMES = [f"old/{number:02}.docx" for number in range(25)]
MAIL_WITH_TOO_MANY_PARTS = b"From: a@example.org\nContent-Type: multipart/mixed; boundary=b\n\n" + b"--b\n\na\n" * 5000
MAILBOX = make_mbox(make_plain_mail("one"), MAIL_WITH_TOO_MANY_PARTS, make_plain_mail("three"))
BAD_MAIL_OFFSET = MAILBOX.index(b"From - ", 1)


def show(*arguments: object) -> Result:
    return CliRunner().invoke(app, ["data", "show", *map(str, arguments)])


def pasted_exclusions(result: Result) -> str:
    return result.stderr[result.stderr.index("exclude = [") : result.stderr.index("\n]\n") + len("\n]")]


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A folder with 25 broken documents, a mailbox with one bad mail, a good page, and an excluded one."""
    files = dict.fromkeys(BROKEN_NAMES, b"secret") | {"in.mbox": MAILBOX, "z.html": b"<p>last", "draft.html": b"<p>no"}
    folder = write_data_folder(tmp_path / "text", files)
    write_open_policy(folder, archive=f'{FILES}\nexclude = ["draft.html"]')
    return folder


@pytest.mark.parametrize("options", [(), ("--text",), ("--json",)], ids=["list", "text", "json"])
def test_all_unreadable_documents_are_named_and_the_rest_is_reported(data: Path, options: tuple[str, ...]) -> None:
    result = show(data, *options)

    assert result.exit_code == 1
    assert all(f"  {name}: it is damaged" in result.stderr for name in BROKEN_NAMES)
    assert f"  in.mbox, mail 2 at byte {BAD_MAIL_OFFSET}: " in result.stderr
    assert result.stderr.endswith("because it cannot read 25 files and 1 mail\n")
    assert ("three\nlast\n" if "--text" in options else "z.html") in result.stdout
    assert "secret" not in result.output


def test_json_lists_all_unreadable_documents(data: Path) -> None:
    report = json.loads(show(data, "--json").stdout)

    places = [(entry["path"], entry["mail"], entry["offset"]) for entry in report["unreadable"]]
    assert places == [("in.mbox", 2, BAD_MAIL_OFFSET), *((name, None, None) for name in BROKEN_NAMES)]
    assert report["exclude"] == {"archive": ["draft.html", "in.mbox#2", *BROKEN_NAMES]}
    assert [(file["path"], file["documents"]) for file in report["files"]] == [("in.mbox", 2), ("z.html", 1)]


def test_packing_refuses_until_the_printed_exclusions_are_pasted(data: Path, tmp_path: Path) -> None:
    tokenizer = write_tokenizer("bytes", tmp_path)
    refusal = invoke_pack(data, tmp_path / "out", "--tokenizer", tokenizer)

    write_open_policy(data, archive=f"{FILES}\n{pasted_exclusions(show(data))}")
    report = pack_corpus(data, tmp_path / "out", "--tokenizer", tokenizer)

    assert refusal.exit_code == 1
    assert "`tapestry data show` names all such documents" in refusal.stderr
    assert read_packed_texts(tmp_path / "out") == ["Ferry\n\none", "Ferry\n\nthree", "last"]
    assert report["left_out_counts"] == {"the policy excludes it": 26}
    assert "mails that the policy excludes are left out: 1 in in.mbox" in report["stderr"]


def test_the_exclusions_match_unusual_names(tmp_path: Path) -> None:
    names = ['a "b" \\ c.docx', "star*.docx", "line\nend\x1b\u202e.docx", "報告.DOCX", os.fsdecode(b"\xff.docx")]
    write_data_folder(tmp_path, dict.fromkeys(names, b"broken") | {"starling.docx": make_docx(""), "a.html": b"<p>a"})
    write_open_policy(tmp_path, archive=FILES)

    write_open_policy(tmp_path, archive=f"{FILES}\n{pasted_exclusions(show(tmp_path))}")

    assert [file["path"] for file in data_show_report(tmp_path)["files"]] == ["a.html", "starling.docx"]


def test_a_bad_row_and_a_bad_file_for_evaluation_are_named_too(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.jsonl": b"{", "b.docx": b"broken", "c.epub": b"broken"})
    write_open_policy(tmp_path, archive=FILES, scored='files = ["*.epub"]')

    report = json.loads(show(tmp_path, "--json").stdout)

    assert sorted(entry["path"] for entry in report["unreadable"]) == ["a.jsonl", "b.docx", "c.epub"]
    assert report["exclude"] == {"archive": ["a.jsonl", "b.docx"], "scored": ["c.epub"]}


def test_every_document_with_a_remark_is_named(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {f"{number}.html": f"<p>page {number} \ue000".encode() for number in range(25)})
    write_open_policy(tmp_path, archive=FILES)

    assert tapestry("data", "show", tmp_path).count("1 document\n    control, replacement and private-use") == 25
    assert [file["remarks"][0]["count"] for file in data_show_report(tmp_path)["files"]] == [1] * 25


def test_only_pdfs_are_advised_to_run_ocr(tmp_path: Path) -> None:
    empty_files = {"a.docx": make_docx(""), "b.html": b"<p>", "scan.pdf": make_pdf(SCANNED_PAGE)}
    write_data_folder(tmp_path, empty_files | {"z.html": b"<p>text"})
    write_open_policy(tmp_path, archive=FILES)

    warnings = data_show_report(tmp_path)["warnings"]

    assert "documents without text are skipped: 1 in a.docx, 1 in b.html" in warnings
    assert "PDFs without text are skipped: 1 in scan.pdf; a scan needs OCR first, such as by ocrmypdf" in warnings


def test_one_file_is_printed_without_reading_the_others(data: Path) -> None:
    for arguments in ([data / "z.html"], [data, "--file", "z.html"], [data, "--file", data / "z.html", "--text"]):
        result = show(*arguments)

        assert (result.exit_code, result.stdout) == (0, "last\n")
        assert result.stderr == "z.html: a peer trains on it, in the data set archive\n"


def test_a_file_is_printed_with_the_settings_of_its_data_set(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.txt": b"a", "held/b.jsonl": '{"body": "Łódź"}'.encode("cp1250")})
    settings = 'files = ["held"]\nfield = "body"\nencoding = "cp1250"'
    write_open_policy(tmp_path, archive='files = ["a.txt"]', scored=settings)

    report = json.loads(show(tmp_path / "held" / "b.jsonl", "--json").stdout)

    assert (report["path"], report["text"]) == ("held/b.jsonl", "Łódź\n")
    assert report["use"] == "a peer scores on it, in the data set scored"


def test_a_file_that_is_left_out_or_has_no_policy_is_printed_too(data: Path) -> None:
    excluded = show(data / "draft.html")
    (data / "policy.toml").unlink()
    unlabelled = show(data / "draft.html")

    assert excluded.stdout == unlabelled.stdout == "no\n"
    assert "a peer leaves it out: the policy excludes it" in excluded.stderr
    assert "has no policy.toml" in unlabelled.stderr


def test_a_page_gets_the_style_sheets_of_its_data_folder_or_a_warning_if_that_is_unknown(tmp_path: Path) -> None:
    page = b"<link rel=stylesheet href=../site.css><p>Shown<p class=draft>Draft"
    write_data_folder(tmp_path, {"news/a.html": page, "site.css": b".draft { display: none }"})

    alone = show(tmp_path / "news/a.html")
    in_folder = show(tmp_path, "--file", "news/a.html")
    write_open_policy(tmp_path, archive='files = ["**/*.html"]')
    with_policy = show(tmp_path / "news/a.html")

    assert "style sheets outside" in alone.stderr
    assert in_folder.stdout == with_policy.stdout == "Shown\n"
    assert "style sheets outside" not in in_folder.stderr + with_policy.stderr


def test_the_readable_mails_of_a_mailbox_are_printed(data: Path) -> None:
    result = show(data / "in.mbox")

    assert (result.exit_code, result.stdout) == (1, "Ferry\n\none\nFerry\n\nthree\n")
    assert "in.mbox, mail 2 at byte" in result.stderr


def test_a_file_that_cannot_be_printed_is_explained(data: Path) -> None:
    (data / "a.pages").write_bytes(b"")

    assert "export it as .docx" in tapestry("data", "show", data / "a.pages", code=1)
    assert "has no file b.pdf" in tapestry("data", "show", data, "--file", "b.pdf", code=2)
    assert "with --file" in tapestry("data", "show", data / "z.html", "--policy", data / "policy.toml", code=2)


@pytest.mark.parametrize("times", [2, 3])
def test_arguments_of_a_tool_call_that_were_encoded_twice_are_refused_as_such(tmp_path: Path, times: int) -> None:
    arguments: object = {"town": "secret"}
    for _ in range(times):
        arguments = json.dumps(arguments)
    call = {"type": "function", "function": {"name": "weather", "arguments": arguments}}
    turns = [{"role": "user", "content": "Rain?"}, {"role": "assistant", "tool_calls": [call]}]
    write_data_folder(tmp_path, {"a.jsonl": json.dumps({"messages": turns}).encode()}, patterns=["*.jsonl"])

    refusal = tapestry("data", "show", tmp_path, code=1)

    assert "turn 2 of 'messages': the arguments of a tool call were encoded as JSON twice" in refusal
    assert "secret" not in refusal


def test_a_folder_is_described_before_it_has_a_policy(tmp_path: Path) -> None:
    files = {"a/minutes.docx": make_docx("<p><r><t>Minutes</t></r></p>"), "bad.docx": b"", "sums.csv": b"a,b\n1,2\n"}

    result = show(write_data_folder(tmp_path, files))

    assert "a/minutes.docx: a, sovereign, DOCX" in result.stdout
    assert "sums.csv: no prose" in result.stdout
    assert "ISO 3166" not in result.stdout
    assert "bad.docx: it is damaged" in result.stderr
    assert "[[dataset]]" in result.stderr
    assert result.stderr.endswith("[unlabelled]\n")
    assert result.exit_code == 1
    assert not (tmp_path / "policy.toml").exists()


def test_attachments_and_copies_are_no_remarks_on_single_files(tmp_path: Path) -> None:
    mails = dict.fromkeys(["a.eml", "b.eml"], make_mail("Ferry", "The pier is open."))

    report = data_show_report(write_data_folder(tmp_path, mails, patterns=["*.eml"]))

    assert [file["remarks"] for file in report["files"]] == [[], []]
    assert "attachments and encrypted parts of mail are left out: 2" in report["warnings"]
    assert any(line.startswith("duplicates of earlier documents are kept: 1 in b.eml") for line in report["warnings"])
