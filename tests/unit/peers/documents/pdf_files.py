"""Writes small PDFs operator by operator, so that a test controls what is painted, where and in which order."""

import io
import zlib
from collections import Counter
from collections.abc import Sequence

from peers.documents.pdf import pdf_text
from peers.documents.remarks import Remark

HELVETICA = "<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>"
COURIER = "<</Type/Font/Subtype/Type1/BaseFont/Courier/Encoding/WinAnsiEncoding>>"
FIRST_EXTRA_OBJECT = 3


def stream(content: str | bytes, entries: str = "") -> bytes:
    packed = zlib.compress(content.encode("latin-1") if isinstance(content, str) else content)
    return f"<<{entries}/Filter/FlateDecode/Length {len(packed)}>>\nstream\n".encode() + packed + b"\nendstream"


def write_pdf(
    *pages: str,
    font: str = HELVETICA,
    objects: Sequence[str | bytes] = (),
    resources: str = "",
    page_entries: str = "",
    catalog_entries: str = "",
) -> bytes:
    """Return a PDF of A4 pages with these operators. /F is `font`, /C is Courier, and `objects` are numbered from 3."""
    first_page = FIRST_EXTRA_OBJECT + len(objects)
    kids = " ".join(f"{first_page + 2 * index} 0 R" for index in range(len(pages)))
    parts = [
        f"<</Type/Catalog/Pages 2 0 R{catalog_entries}>>",
        f"<</Type/Pages/Kids[{kids}]/Count {len(pages)}>>",
        *objects,
    ]
    for content in pages:
        used = f"/Resources<</Font<</F {font}/C {COURIER}>>{resources}>>"
        parts.append(
            f"<</Type/Page/Parent 2 0 R/MediaBox[0 0 595 842]/Contents {len(parts) + 2} 0 R{used}{page_entries}>>"
        )
        parts.append(stream(content))

    file = bytearray(b"%PDF-1.7\n")
    table = "0000000000 65535 f \n"
    for number, part in enumerate(parts, 1):
        table += f"{len(file):010} 00000 n \n"
        file += b"%d 0 obj\n%s\nendobj\n" % (number, part.encode("latin-1") if isinstance(part, str) else part)
    size = len(parts) + 1
    return (
        bytes(file)
        + f"xref\n0 {size}\n{table}trailer\n<</Size {size}/Root 1 0 R>>\nstartxref\n{len(file)}\n%%EOF\n".encode()
    )


def read(content: bytes) -> tuple[str, dict[Remark, int]]:
    """Return the text of a PDF, and the remarks on it."""
    counts: Counter[Remark] = Counter()
    text = pdf_text(io.BytesIO(content), counts)
    return text, dict(counts)


def text_at(text: str, x: float = 50, y: float = 700, size: float = 12, font: str = "F") -> str:
    return f"BT /{font} {size} Tf {x} {y} Td ({text}) Tj ET\n"


def column(lines: Sequence[str], x: float = 50, y: float = 700, size: float = 10) -> str:
    """Return the operators for lines in Courier, whose letters are all 0.6 em wide."""
    return "".join(text_at(line, x, y - 1.2 * size * index, size, "C") for index, line in enumerate(lines))


def actual_text(text: str, operators: str) -> str:
    return f"/Span<</ActualText<FEFF{text.encode('utf-16-be').hex()}>>> BDC {operators} EMC\n"


def character_table(texts: Sequence[str], first_code: int, code_digits: int) -> bytes:
    """Return a ToUnicode table that gives these texts to consecutive codes."""
    entries = [
        f"<{code:0{code_digits}X}> <{text.encode('utf-16-be').hex()}>" for code, text in enumerate(texts, first_code)
    ]
    code_space = f"1 begincodespacerange <{'0' * code_digits}> <{'F' * code_digits}> endcodespacerange"
    return stream(f"begincmap {code_space} {len(entries)} beginbfchar {' '.join(entries)} endbfchar endcmap")


class BlockFont:
    """A font for any script that needs no font file. Each glyph is a block one em wide, and spaces are blank.

    A window in each block and heights that vary set it apart from a font of bars.
    """

    def __init__(self) -> None:
        self._texts = [" "]

    def at(self, glyphs: Sequence[str], x: float = 50, y: float = 700, size: float = 10) -> str:
        """Return the operators that paint glyphs from left to right. A glyph may stand for several characters."""
        self._texts += [glyph for glyph in dict.fromkeys(glyphs) if glyph not in self._texts]
        codes = bytes(self._texts.index(glyph) + 1 for glyph in glyphs)
        return f"BT /F {size} Tf {x} {y} Td <{codes.hex()}> Tj ET\n"

    def write_pdf(self, *pages: str) -> bytes:
        count = len(self._texts)
        procedures = "".join(f"/g{index} {4 + index} 0 R" for index in range(count))
        names = "".join(f"/g{index}" for index in range(count))
        font = (
            "<</Type/Font/Subtype/Type3/FontBBox[0 0 1000 800]/FontMatrix[.001 0 0 .001 0 0]/ToUnicode 3 0 R"
            f"/CharProcs<<{procedures}>>/Encoding<</Differences[1{names}]>>"
            f"/FirstChar 1/LastChar {count}/Widths[{'1000 ' * count}]>>"
        )
        blank = stream("1000 0 0 0 0 0 d1")
        blocks: list[bytes] = []
        for index, text in enumerate(self._texts[1:]):
            window = "" if text == "█" else f"{150 + 175 * (index % 3)} 50 350 600 re"
            top = 700 + 3 * (index % 30)
            blocks.append(stream(f"1000 0 100 0 900 {top} d1 100 0 800 {top} re {window} f*"))
        return write_pdf(*pages, font=font, objects=[character_table(self._texts, 1, 2), blank, *blocks])


def composite_font(entries: str = "") -> str:
    """Return a font that is not embedded, and whose codes are the numbers of its glyphs."""
    return (
        f"<</Type/Font/Subtype/Type0/BaseFont/Absent/Encoding/Identity-H{entries}/DescendantFonts[<</Type/Font"
        "/Subtype/CIDFontType2/BaseFont/Absent/DW 500/CIDSystemInfo<</Registry(Adobe)/Ordering(Identity)/Supplement 0>>"
        "/FontDescriptor<</Type/FontDescriptor/FontName/Absent/Flags 4/FontBBox[0 -200 1000 800]/ItalicAngle 0"
        "/Ascent 800/Descent -200/CapHeight 700/StemV 80>>>>]>>"
    )
