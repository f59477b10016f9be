"""Reads a *story*, which is Word's term for a flow of paragraphs and tables: the body, a note or a text box.

The text is that of the printed document with all tracked changes accepted. Elements that are not named here, such as
deletions, bookmarks and the anchors of comments, are skipped with all that they hold.
"""

import re
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from peers.documents.docx import remarks
from peers.documents.docx.appearance import Appearance, Script, Surroundings, is_out_of_sight, run_appearance
from peers.documents.docx.characters import inserted_symbol, shown_text
from peers.documents.docx.clipping import Room, letter_area
from peers.documents.docx.containers import contents
from peers.documents.docx.drawings import Drawing, read_drawing
from peers.documents.docx.elements import Element, points
from peers.documents.docx.equations import EquationWriter
from peers.documents.docx.fields import Fields
from peers.documents.docx.notes import Notes
from peers.documents.docx.numbering import Numbering
from peers.documents.docx.paragraphs import Blocks, NoteReference, Paragraph
from peers.documents.docx.properties import (
    ParagraphProperties,
    RunProperties,
    merged,
    read_paragraph_properties,
    read_run_properties,
)
from peers.documents.docx.styles import Styles
from peers.documents.docx.tables import Cell, Contents, Table
from peers.documents.docx.theme import Theme
from peers.documents.remarks import Remark

_SPECIAL_CHARACTERS = {"tab": "\t", "ptab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_LINE_ENDS_AS_SPACES = str.maketrans("\r\n", "  ")
_COMPLEX_SCRIPT = re.compile("[\u0590-\u109f\u1780-\u17ff\ufb1d-\ufdff\ufe70-\ufefc]")
_CELL_GAPS = re.compile(r"[\t\n]+")
_MAX_CACHED_APPEARANCES = 1024
_TWIPS_PER_POINT = 20


class Definitions(NamedTuple):
    """What the stories of a document share."""

    theme: Theme
    styles: Styles
    numbering: Numbering
    notes: Mapping[str, Notes]
    """By their kind, "footnote" or "endnote"."""


class Story:
    """Reads one story."""

    def __init__(self, definitions: Definitions, counts: Counter[Remark], note_mark: str = "") -> None:
        self.letter_area = 0.0
        """The room that the text so far needs at least, in square points."""
        self._definitions = definitions
        self._theme = definitions.theme
        self._styles = definitions.styles
        self._counts = counts
        self._note_mark = note_mark
        self._fields = Fields(counts)
        self._farthest_box_pt = 0.0
        """The largest distance of a text box from the left edge, in the section that is being read."""
        self._appearances: dict[tuple[RunProperties, Surroundings], Appearance] = {}

    def read(self, element: Element, surroundings: Surroundings) -> str:
        """Return the visible text of the element that holds the story."""
        text = self._read_blocks(contents(element, surroundings))
        if self._fields.hides_text:
            self._counts[remarks.UNCLOSED_FIELD] += 1
        return text

    def _read_blocks(self, elements: Contents) -> str:
        blocks = Blocks()
        for element, surroundings in elements:
            match element.name:
                case "p":
                    self._read_paragraph(element, surroundings, blocks)
                case "tbl":
                    blocks.add_table(self._read_table(element, surroundings))
                case "sectPr":
                    self._end_section(element.load())
                case "altChunk":
                    self._counts[remarks.INSERTED_FILE] += 1
                case "m:oMathPara" | "m:oMath" | "r":  # some programs omit the paragraph around these
                    paragraph = Paragraph()
                    self._read_inline(element, surroundings, paragraph)
                    blocks.extend_paragraph("", self._finish(paragraph) + " ", paragraph.text_boxes)
                case _:
                    pass
        return blocks.text()

    def _end_section(self, section: Element) -> None:
        """Compare a section's text boxes with the width of its pages, which is stored only after their text."""
        width_pt = points(section.attributes_of("pgSz").get("w"), _TWIPS_PER_POINT)
        if width_pt and self._farthest_box_pt >= width_pt:
            self._counts[remarks.BESIDE_PAGE] += 1
        self._farthest_box_pt = 0.0

    def _read_table(self, element: Element, surroundings: Surroundings) -> str:
        """Return a line for each row, with tabs between the cells. Empty cells keep the others in their columns."""
        lines: list[str] = []
        for row in Table(element, surroundings, self._styles, self._theme).rows():
            cells = [self._read_cell(cell) for cell in row]
            if any(cells):
                lines.append("\t".join(cells).rstrip("\t"))
        return "\n".join(lines)

    def _read_cell(self, cell: Cell) -> str:
        area_before = self.letter_area
        text = self._read_blocks(cell.contents)
        return _CELL_GAPS.sub(" ", self._clipped(text, self.letter_area - area_before, cell.room))

    def _clipped(self, text: str, needed_area: float, room: Room) -> str:
        shown = room.clip(text, needed_area)
        if shown != text:
            self._counts[remarks.INVISIBLE] += 1
        return shown

    def _read_paragraph(self, element: Element, outside: Surroundings, blocks: Blocks) -> None:
        paragraph = Paragraph()
        properties, inside = self._paragraph_format(ParagraphProperties(), outside)
        mark = RunProperties()
        section: Element | None = None
        for child, wrapped in contents(element, outside):
            if child.name == "pPr":
                direct = read_paragraph_properties(child.load(), self._theme)
                properties, inside = self._paragraph_format(direct, outside)
                mark = read_run_properties(child.find("rPr"), self._theme)
                section = child.find("sectPr")
            else:
                self._read_inline(child, inside.omitting(wrapped.omission) if wrapped.omission else inside, paragraph)
        if section is not None:
            self._end_section(section)

        text = self._finish(paragraph)
        if mark.is_deleted or properties.is_drop_cap or self._fields.hides_text:
            blocks.extend_paragraph("", text, paragraph.text_boxes)
            return
        # A hidden paragraph keeps its number, so it is counted in any case.
        label = self._next_label(properties, mark, inside)
        if self._appearance(mark, inside).is_hidden:
            if text.strip() or paragraph.text_boxes:
                blocks.extend_paragraph(label, text + " ", paragraph.text_boxes)
            return
        blocks.extend_paragraph(label, text, paragraph.text_boxes)
        blocks.end_paragraph()

    def _paragraph_format(
        self, direct: ParagraphProperties, outside: Surroundings
    ) -> tuple[ParagraphProperties, Surroundings]:
        """Return a paragraph's properties with all that it inherits, and the surroundings of its runs."""
        style = self._styles.get("paragraph", direct.style).formatting
        properties = merged(self._styles.defaults.paragraph, outside.table_style.paragraph, style.paragraph, direct)
        inside = outside.shaded(properties.shading)._replace(paragraph_style=style.run)
        if is_out_of_sight(properties):
            inside = inside.omitting(remarks.INVISIBLE)
        return properties, inside

    def _next_label(self, properties: ParagraphProperties, mark: RunProperties, surroundings: Surroundings) -> str:
        label = self._definitions.numbering.next_label(properties)
        if label is None:
            return ""
        # A label looks like the paragraph's mark, except that a heading which runs into its text keeps its number.
        appearance = self._appearance(
            merged(mark._replace(is_hidden=False, is_always_hidden=False), label.run), surroundings
        )
        return self._visible_text(label.text, appearance)

    def _finish(self, paragraph: Paragraph) -> str:
        """Return a paragraph's text unless a shape covers it, and mark the notes that it refers to as visible."""
        text = paragraph.text()
        if paragraph.is_covered:
            self._counts[remarks.COVERED if text.strip() else remarks.PERHAPS_COVERED] += 1
            return ""
        if paragraph.has_drawing_in_front:
            self._counts[remarks.PERHAPS_COVERED] += 1
        for notes, note_id, mark in paragraph.references:
            notes.marks.setdefault(note_id, mark)
        return text

    def _read_inline(self, element: Element, surroundings: Surroundings, paragraph: Paragraph) -> None:
        match element.name:
            case "r":
                self._read_run(element, surroundings, paragraph)
            case "fldSimple":
                self._fields.begin(None)
                self._fields.add_code(element.attributes.get("instr", ""))
                self._fields.separate()
                self._read_inlines(element, surroundings, paragraph)
                self._end_field(self._appearance(RunProperties(), surroundings), paragraph)
            case "m:oMath":
                writer = EquationWriter(lambda run: self._equation_run(run, surroundings, paragraph))
                paragraph.add(writer.write(element.load()))
            case "m:oMathPara":
                for equation, around in contents(element, surroundings):
                    paragraph.add("\n")
                    self._read_inline(equation, around, paragraph)
                paragraph.add("\n")
            case "p":  # invalid, but Word shows it
                paragraph.text_boxes.append(self._read_blocks(iter([(element, surroundings)])))
            case "subDoc" | "altChunk":
                self._counts[remarks.INSERTED_FILE] += 1
            case _:
                pass

    def _read_inlines(self, parent: Element, surroundings: Surroundings, paragraph: Paragraph) -> None:
        for child, around in contents(parent, surroundings):
            self._read_inline(child, around, paragraph)

    def _equation_run(self, run: Element, surroundings: Surroundings, paragraph: Paragraph) -> str:
        piece = Paragraph(text_boxes=paragraph.text_boxes, references=paragraph.references)
        self._read_run(run, surroundings, piece)
        return piece.text()

    def _read_run(self, run: Element, surroundings: Surroundings, paragraph: Paragraph) -> None:
        direct = RunProperties()
        appearance: Appearance | None = None
        # In an equation, a tracked change lies inside the run.
        for child, _ in contents(run, surroundings):
            if child.name == "rPr":
                own = read_run_properties(child.load(), self._theme)
                direct = merged(direct, own) if appearance else own
                appearance = self._appearance(direct, surroundings)
                continue
            appearance = appearance or self._appearance(direct, surroundings)
            if child.name == "fldChar":
                self._read_field_mark(child.load(), appearance, paragraph)
            elif child.name == "instrText":
                self._fields.add_code(child.load().text)
                if not appearance.is_shown:
                    self._fields.draw_nothing()
            elif child.name in ("footnoteReference", "endnoteReference"):
                if not direct.is_deleted:
                    self._read_note_reference(child, appearance, paragraph)
            elif not self._fields.hides_text:
                if child.name == "sym" or (child.name == "t" and child.load().texts):
                    self._fields.draw_nothing()
                if not appearance.is_hidden:
                    self._read_run_content(child, appearance, surroundings, paragraph)

    def _read_run_content(
        self, element: Element, appearance: Appearance, surroundings: Surroundings, paragraph: Paragraph
    ) -> None:
        match element.name:
            case "t" | "m:t":
                text = element.load().text.translate(_LINE_ENDS_AS_SPACES)
                paragraph.add(self._visible_text(text, appearance), appearance.script)
            case name if name in _SPECIAL_CHARACTERS:
                paragraph.add(
                    _SPECIAL_CHARACTERS[name], appearance.script if name == "noBreakHyphen" else Script.NORMAL
                )
            case "sym":
                font = element.attributes.get("font", appearance.ascii_font)
                self._add_drawn(
                    inserted_symbol(element.attributes.get("char", ""), font, self._counts), appearance, paragraph
                )
            case "footnoteRef" | "endnoteRef":
                paragraph.add(f"{self._note_mark} ")
            case "ruby":
                # The other child is the reading, which would break the word apart.
                for part in element.stream():
                    if part.name == "rubyBase":
                        self._read_inlines(part, surroundings, paragraph)
            case "drawing" | "pict":
                if appearance.may_be_hidden:
                    surroundings = surroundings.omitting(remarks.INVISIBLE)
                self._read_drawing(read_drawing(element.load(), self._theme), surroundings, paragraph)
            case "object" | "contentPart":
                self._counts[remarks.OBJECT] += 1
            case _:
                pass

    def _appearance(self, direct: RunProperties, surroundings: Surroundings) -> Appearance:
        key = (direct, surroundings)
        appearance = self._appearances.get(key)
        if appearance is None:
            if len(self._appearances) >= _MAX_CACHED_APPEARANCES:
                self._appearances.clear()
            character_style = self._styles.get("character", direct.style).formatting.run
            appearance = run_appearance(direct, character_style, self._styles.defaults.run, surroundings)
            self._appearances[key] = appearance
        return appearance

    def _visible_text(self, text: str, appearance: Appearance) -> str:
        """Return what a reader sees of stored text, and count it if it is left out."""
        if appearance.is_hidden:
            return ""
        if not text.strip():
            return text
        omission = appearance.omission
        if appearance.hides_complex_scripts and _COMPLEX_SCRIPT.search(text):
            omission = omission or remarks.INVISIBLE
        if omission is not None:
            self._counts[omission] += 1
            return " " if appearance.leaves_gap or text != text.strip() else ""
        self.letter_area += letter_area(text, appearance.size_pt)
        return shown_text(text, appearance.ascii_font, appearance.other_font, self._counts)

    def _add_drawn(self, text: str, appearance: Appearance, paragraph: Paragraph) -> None:
        """Add text whose characters do not depend on the run's font."""
        if text:
            paragraph.add(
                self._visible_text(text, appearance._replace(ascii_font="", other_font="")), appearance.script
            )

    def _read_field_mark(self, mark: Element, appearance: Appearance, paragraph: Paragraph) -> None:
        match mark.attributes.get("fldCharType"):
            case "begin":
                self._fields.begin(mark.find("ffData"))
            case "separate":
                self._fields.separate()
            case "end":
                self._end_field(appearance, paragraph)
            case _:
                pass

    def _end_field(self, appearance: Appearance, paragraph: Paragraph) -> None:
        self._add_drawn(self._fields.end(appearance.ascii_font), appearance, paragraph)

    def _read_note_reference(self, reference: Element, appearance: Appearance, paragraph: Paragraph) -> None:
        notes = self._definitions.notes[reference.name.removesuffix("Reference")]
        note_id, mark = notes.refer(reference)
        if appearance.is_hidden or self._fields.hides_text:
            return
        if appearance.omission is not None:
            self._counts[appearance.omission] += 1
            return
        paragraph.add(mark)
        paragraph.references.append(NoteReference(notes, note_id, mark))

    def _read_drawing(self, drawing: Drawing, surroundings: Surroundings, paragraph: Paragraph) -> None:
        omission = surroundings.omission or (remarks.INVISIBLE if drawing.is_off_page else None)
        texts: list[str] = []
        for content, fill, automatic_colour in drawing.text_boxes:
            story = Story(self._definitions, self._counts)
            inside = Surroundings(surroundings.backgrounds, automatic_colour, omission=omission)
            text = story.read(content, inside.shaded(fill))
            texts.append(self._clipped(text, story.letter_area, drawing.room))
        if omission is None:
            texts += drawing.word_art
        elif drawing.word_art:
            self._counts[omission] += 1
        paragraph.text_boxes += filter(None, texts)
        if any(texts):
            self._farthest_box_pt = max(self._farthest_box_pt, drawing.left_pt)
        if drawing.has_object:
            self._counts[remarks.OBJECT] += 1

        if drawing.covers_paragraph(has_text=any(texts)):
            paragraph.is_covered = True
        elif drawing.may_cover_text:
            paragraph.has_drawing_in_front = True
