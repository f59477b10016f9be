"""The real LibreOffice gives the visible text of each format, and neither hidden text nor that of other files."""

import io
import select
import socket
import subprocess
import sys
import zipfile
from collections import Counter
from pathlib import Path

import pytest

from peers.data.gather import DataFile, documents_in
from peers.documents import office, process, reading
from peers.documents.limits import ParserLimits
from peers.documents.remarks import Remark, Remarks
from peers.machine.sandboxed import run_inside
from swarm.errors import DataError
from swarm.platform import libreoffice
from swarm.sandbox import levels
from swarm.sovereignty.files.formats import FileKind
from tests.long import LAB
from tests.needs import NEEDS_LIBREOFFICE
from tests.paths import ROOT

pytestmark = [LAB, NEEDS_LIBREOFFICE]

VISIBLE = "The ferry to Köln leaves at noon on every working day."
_ODF = "urn:oasis:names:tc:opendocument:xmlns"
_NAMESPACES = {
    **{name: f"{_ODF}:{name}:1.0" for name in ("office", "style", "text", "table", "presentation", "script")},
    "draw": f"{_ODF}:drawing:1.0",
    "number": f"{_ODF}:datastyle:1.0",
    "fo": f"{_ODF}:xsl-fo-compatible:1.0",
    "svg": f"{_ODF}:svg-compatible:1.0",
    "of": f"{_ODF}:of:1.2",
    "dc": "http://purl.org/dc/elements/1.1/",
    "xlink": "http://www.w3.org/1999/xlink",
    "dom": "http://www.w3.org/2001/xml-events",
    "ooo": "http://openoffice.org/2004/office",
    "ooow": "http://openoffice.org/2004/writer",
}
_STYLES = """
<style:style style:name="hidden" style:family="text"><style:text-properties text:display="none"/></style:style>
<style:style style:name="white" style:family="text">
  <style:text-properties fo:color="#ffffff" style:use-window-font-color="false"/></style:style>
<style:style style:name="clear" style:family="graphic"><style:graphic-properties draw:fill="none"/></style:style>
<style:style style:name="skipped" style:family="drawing-page">
  <style:drawing-page-properties presentation:visibility="hidden"/></style:style>
<style:style style:name="unseen" style:family="table"><style:table-properties table:display="false"/></style:style>
<style:style style:name="pale" style:family="table-cell"><style:text-properties fo:color="#ffffff"/></style:style>
<number:number-style style:name="nothing"><number:text> </number:text></number:number-style>
<style:style style:name="blank" style:family="table-cell" style:data-style-name="nothing"/>
"""
_COMMENT = "<office:annotation><text:p>SECRET-comment</text:p></office:annotation>"
_COMMON_TEXT = f"""
<text:tracked-changes><text:changed-region text:id="gone"><text:deletion><office:change-info>
  <dc:creator>Editor</dc:creator><dc:date>2020-01-01T00:00:00</dc:date></office:change-info>
  <text:p>SECRET-deleted</text:p></text:deletion></text:changed-region></text:tracked-changes>
<text:p>{VISIBLE}<text:change text:change-id="gone"/>{_COMMENT}</text:p>
<text:p><text:span text:style-name="hidden">SECRET-hidden</text:span></text:p>
<text:p><text:span text:style-name="white">SECRET-white</text:span></text:p>
"""
_OPEN_DOCUMENT_TEXT = """
<text:section text:name="a" text:display="none"><text:p>SECRET-section</text:p></text:section>
<text:section text:name="b" text:display="condition" text:condition="ooow:1 == 1">
  <text:p>SECRET-conditional-section</text:p></text:section>
<text:p><text:hidden-paragraph text:condition="ooow:1 == 1" text:is-hidden="true"/>SECRET-paragraph</text:p>
<text:p><text:hidden-paragraph text:condition="ooow:1 == 1"/>SECRET-unevaluated-paragraph</text:p>
<text:p><text:hidden-text text:condition="ooow:1 == 1" text:string-value="SECRET-field" text:is-hidden="true"/></text:p>
<text:p><text:conditional-text text:condition="ooow:1 == 2" text:string-value-if-true="SECRET-branch"
  text:string-value-if-false=""/></text:p>
<text:section text:name="c"><text:p>Shown.</text:p></text:section>
<text:p><draw:custom-shape text:anchor-type="paragraph" draw:display="none" svg:width="9cm" svg:height="2cm">
  <text:p>SECRET-shape</text:p><draw:enhanced-geometry draw:type="rectangle"/></draw:custom-shape></text:p>
"""


def flat_file(kind: str, body: str, scripts: str = "") -> bytes:
    namespaces = " ".join(f'xmlns:{prefix}="{address}"' for prefix, address in _NAMESPACES.items())
    return (
        f'<?xml version="1.0" encoding="UTF-8"?><office:document {namespaces} office:version="1.3" '
        f'office:mimetype="application/vnd.oasis.opendocument.{kind}">{scripts}'
        f"<office:automatic-styles>{_STYLES}</office:automatic-styles>"
        f"<office:body><office:{kind}>{body}</office:{kind}></office:body></office:document>"
    ).encode()


def box(text: str, top_cm: int = 2, attributes: str = "") -> str:
    place = f'draw:style-name="clear" svg:x="2cm" svg:y="{top_cm}cm" svg:width="18cm" svg:height="2cm" {attributes}'
    return f"<draw:frame {place}><draw:text-box><text:p>{text}</text:p></draw:text-box></draw:frame>"


def cell(text: str, attributes: str = "", comment: str = "") -> str:
    return (
        f'<table:table-cell office:value-type="string" {attributes}>{comment}<text:p>{text}</text:p></table:table-cell>'
    )


def row(*cells: str, attributes: str = "") -> str:
    return f"<table:table-row {attributes}>{''.join(cells)}</table:table-row>"


def slides() -> bytes:
    shown = [
        box(VISIBLE),
        box("SECRET-off-slide", top_cm=60),
        box('<text:span text:style-name="white">SECRET-white</text:span>', top_cm=6),
        box("SECRET-shape", top_cm=9, attributes='draw:display="none"'),
        f"""<presentation:notes>{box("SECRET-notes", attributes='presentation:class="notes"')}</presentation:notes>""",
    ]
    hidden_slide = f'<draw:page draw:style-name="skipped">{box("SECRET-slide")}</draw:page>'
    return flat_file("presentation", f"<draw:page>{''.join(shown)}</draw:page>{hidden_slide}")


def sheets() -> bytes:
    columns = '<table:table-column/><table:table-column table:visibility="collapse"/><table:table-column/>'
    rows = [
        row(cell(VISIBLE, comment=_COMMENT), cell("SECRET-column"), cell("SECRET-white", 'table:style-name="pale"')),
        row(cell("SECRET-row"), attributes='table:visibility="collapse"'),
        row(cell("SECRET-filtered"), attributes='table:visibility="filter"'),
        row('<table:table-cell office:value-type="float" office:value="4711" table:style-name="blank"/>'),
        row(cell("Every passenger has to show a ticket before going on board.")),
    ]
    hidden_sheet = (
        f'<table:table table:name="SECRET" table:style-name="unseen">{row(cell("SECRET-sheet"))}</table:table>'
    )
    return flat_file("spreadsheet", f'<table:table table:name="A">{columns}{"".join(rows)}</table:table>{hidden_sheet}')


SOURCES = {
    "odt": ("fodt", flat_file("text", _COMMON_TEXT + _OPEN_DOCUMENT_TEXT)),
    # Saving in Word's formats would reveal the hidden sections to every reader.
    **dict.fromkeys(("doc", "rtf"), ("fodt", flat_file("text", _COMMON_TEXT))),
    **dict.fromkeys(("odp", "ppt", "pptx"), ("fodp", slides())),
    **dict.fromkeys(("ods", "xls", "xlsx"), ("fods", sheets())),
}


def with_hidden_title(pptx: bytes) -> bytes:
    """Make the last shape a title, and hide it as PowerPoint does. LibreOffice saves it without that mark."""
    result = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(pptx)) as original, zipfile.ZipFile(result, "w") as archive:
        for name in original.namelist():
            part = original.read(name)
            if name == "ppt/slides/slide1.xml":
                before, _, shape = part.rpartition(b"<p:cNvPr ")
                title = shape.replace(b"<p:nvPr/>", b'<p:nvPr><p:ph type="title"/></p:nvPr>')
                part = before + b'<p:cNvPr hidden="1" ' + title
            archive.writestr(name, part)
    return result.getvalue()


def read(name: str, content: bytes, remarks: Remarks | None = None) -> str:
    return "".join(documents_in(io.BytesIO(content), DataFile(path=name.encode()), remarks))


@pytest.fixture(scope="module")
def command(tmp_path_factory: pytest.TempPathFactory) -> libreoffice.CommandConverter:
    """The converter of Windows and macOS, with the product's settings but without any confinement."""
    profile = tmp_path_factory.mktemp("office") / "profile"
    libreoffice._write_settings(profile)
    return libreoffice.CommandConverter(libreoffice.find_program(), profile)


@pytest.mark.parametrize("ending", SOURCES)
def test_only_visible_text_is_learnt(tmp_path: Path, command: libreoffice.CommandConverter, ending: str) -> None:
    source_ending, content = SOURCES[ending]
    source = tmp_path / f"a.{source_ending}"
    source.write_bytes(content)
    command.convert(source, [f".{ending}"])
    converted = source.with_suffix(f".{ending}").read_bytes()

    text = read(f"a.{ending}", with_hidden_title(converted) if ending == "pptx" else converted)

    assert VISIBLE in " ".join(text.split())
    assert [word for word in text.split() if "SECRET" in word or "4711" in word] == []
    assert ("Shown." in text) == (ending == "odt")


def linked_files(address: str) -> dict[str, bytes]:
    section = f'<text:section text:name="a"><text:section-source xlink:href="{address}" text:filter-name="Text"/>'
    picture = f'<draw:frame svg:width="2cm" svg:height="2cm"><draw:image xlink:href="{address}"/></draw:frame>'
    sheet = f'<table:table-source xlink:href="{address}" table:filter-name="Text - txt - csv (StarCalc)"/>'
    formula = f'<table:table-cell table:formula="of:=WEBSERVICE(&quot;{address}&quot;)"/>'
    return {
        "a.fodt": flat_file("text", f"<text:p>{VISIBLE}{picture}</text:p>{section}<text:p/></text:section>"),
        "a.fodp": flat_file("presentation", f"<draw:page>{box(VISIBLE)}{picture}</draw:page>"),
        "a.fods": flat_file(
            "spreadsheet", f"<table:table>{row(cell(VISIBLE), formula)}</table:table><table:table>{sheet}</table:table>"
        ),
    }


@pytest.mark.parametrize("name", linked_files(""))
def test_a_linked_file_is_named_and_not_read(tmp_path: Path, name: str) -> None:
    other = tmp_path / "other.txt"
    other.write_text("SECRET")
    remarks = Remarks()

    text = read(name, linked_files(other.as_uri())[name], remarks)

    assert VISIBLE in " ".join(text.split())
    assert "SECRET" not in text
    assert office.LINKED in remarks.counts_in(name)


def test_a_field_of_word_that_includes_a_file_is_named() -> None:
    remarks = Remarks()

    text = read("a.rtf", rb'{\rtf1 {\field{\*\fldinst INCLUDETEXT "other.txt"}{\fldrslt As last shown}}}', remarks)

    assert text == "As last shown"
    assert office.LINKED in remarks.counts_in("a.rtf")


@pytest.mark.parametrize("name", linked_files(""))
def test_the_settings_alone_keep_links_from_being_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: libreoffice.CommandConverter, name: str
) -> None:
    monkeypatch.setattr(office, "_converter", lambda: command)
    kind = {"a.fodt": FileKind.OFFICE_TEXT, "a.fodp": FileKind.SLIDES, "a.fods": FileKind.SHEETS}[name]
    other = tmp_path / "other.txt"
    other.write_text("SECRET")

    with socket.create_server(("127.0.0.1", 0)) as server:
        for address in (other.as_uri(), f"http://127.0.0.1:{server.getsockname()[1]}/a.txt"):
            text = office.office_text(io.BytesIO(linked_files(address)[name]), kind, Counter[Remark]())
            assert "SECRET" not in text
        has_been_called, _, _ = select.select([server], [], [], 0)

    assert not has_been_called


def test_a_macro_does_not_run() -> None:
    macro = 'Sub Main\nThisComponent.Text.String = "SECRET"\nEnd Sub'
    scripts = f"""<office:scripts><office:script script:language="ooo:Basic"><ooo:libraries>
        <ooo:library-embedded ooo:name="Standard"><ooo:module ooo:name="A"><ooo:source-code>{macro}</ooo:source-code>
        </ooo:module></ooo:library-embedded></ooo:libraries></office:script><office:event-listeners>
        <script:event-listener script:language="ooo:script" script:event-name="dom:load" xlink:type="simple"
        xlink:href="vnd.sun.star.script:Standard.A.Main?language=Basic&amp;location=document"/>
        </office:event-listeners></office:scripts>"""

    assert read("a.fodt", flat_file("text", f"<text:p>{VISIBLE}</text:p>", scripts)) == VISIBLE


def encrypted_odt() -> bytes:
    media_type = "application/vnd.oasis.opendocument.text"
    manifest = f"""<m:manifest xmlns:m="{_ODF}:manifest:1.0" m:version="1.2">
        <m:file-entry m:full-path="/" m:media-type="{media_type}"/>
        <m:file-entry m:full-path="content.xml" m:media-type="text/xml" m:size="64">
        <m:encryption-data m:checksum-type="SHA1/1K" m:checksum="{"A" * 27}=">
        <m:algorithm m:algorithm-name="Blowfish CFB" m:initialisation-vector="{"A" * 11}="/>
        <m:key-derivation m:key-derivation-name="PBKDF2" m:iteration-count="1024" m:salt="{"A" * 22}=="/>
        </m:encryption-data></m:file-entry></m:manifest>"""
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("mimetype", media_type)
        archive.writestr("META-INF/manifest.xml", manifest)
        archive.writestr("content.xml", bytes(range(64)))
    return file.getvalue()


@pytest.mark.parametrize(
    "content",
    [encrypted_odt(), encrypted_odt()[:200], b"\xd0\xcf\x11\xe0" + b"cut off " * 99, slides()],
    ids=["encrypted", "cut zip", "cut OLE", "another kind"],
)
def test_a_file_that_cannot_be_converted_is_refused_and_the_next_is_read(content: bytes) -> None:
    with pytest.raises(DataError, match="damaged, or not an office document"):
        read("a.odt", content)

    assert read("b.rtf", rb"{\rtf1 Next}") == "Next"


def test_a_file_that_keeps_libreoffice_busy_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    endless = row(cell(VISIBLE, 'table:number-columns-repeated="1000"'), attributes='table:number-rows-repeated="9000"')
    monkeypatch.setattr(reading, "LIMITS", ParserLimits(base_s=3))

    with pytest.raises(DataError, match=r"takes more than 3 seconds"):
        read("a.fods", flat_file("spreadsheet", f"<table:table>{endless}</table:table>"))


def test_libreoffice_starts_once_for_many_files(monkeypatch: pytest.MonkeyPatch) -> None:
    read("first.rtf", rb"{\rtf1 First}")
    monkeypatch.setattr(process, "ParserProcess", None)

    assert [read(f"a.{ending}", content) for ending, content in SOURCES.values()]


@pytest.mark.parametrize("highest", [levels.FILTERED, levels.NETWORK_NAMESPACE, levels.CONFINED])
def test_a_trainers_sandbox_gives_the_same_text(tmp_path: Path, highest: str) -> None:
    paths = [tmp_path / f"{ending}.{SOURCES[ending][0]}" for ending in ("odt", "odp", "ods")]
    for path in paths:
        path.write_bytes(SOURCES[path.stem][1])
    script = (
        "import sys; from peers.data.gather import DataFile, parts_of\n"
        "for path in sys.argv[1:]: print(list(parts_of(DataFile(path=path.encode()))))"
    )
    argv = [sys.executable, "-c", script, *map(str, paths)]

    inside = run_inside(argv, 120, programs=[str(ROOT / "peers")], data=[tmp_path], highest=highest)

    assert inside.code == 0, inside.errors
    assert inside.output == subprocess.run(argv, capture_output=True, text=True, check=True).stdout
