"""What the owner of a PDF is told about text that is left out or may be wrong."""

from collections import Counter
from dataclasses import dataclass, field

from peers.documents.remarks import Remark

_RUN_OCR = "`ocrmypdf --force-ocr` reads the text from the picture of each page"

NO_TEXT = Remark("pages without readable text, such as scans")
DAMAGED = Remark("damaged pages, whose text may be incomplete")
HIDDEN = Remark(
    "pages with covered or invisible text, which is left out",
    "the file still holds that text, so redact it properly before you pass it on",
)
MAYBE_HIDDEN = Remark(
    "pages whose text is kept, although it is uncertain whether a reader sees all of it",
    f"compare them with `tapestry data show --text`, or replace their text: {_RUN_OCR}",
)
OBSCURED = Remark(
    "pages whose text is kept, although some of it is partly covered, struck through or hard to make out",
    "compare them with `tapestry data show FILE`, and redact properly what is meant to be hidden",
)
OCR_LAYER = Remark(
    "scanned pages whose invisible text is kept, and is trusted to say the same as their print",
    f"unless you ran the OCR yourself after the last change to the scan, replace it: {_RUN_OCR}",
)
UNREADABLE_FONT = Remark("pages with text that is left out, since its font has no table of characters", _RUN_OCR)
UNKNOWN_CHARACTERS = Remark("characters that their font does not identify, and whose words are left out", _RUN_OCR)
GUESSED_ORDER = Remark("pages in an Indic script whose letters are stored out of order, and may be wrong", _RUN_OCR)
ANNOTATION_TEXT = Remark(
    "filled form fields and text boxes added to a PDF, which are left out", "to include them, print it to a new PDF"
)
ATTACHMENTS = Remark("files attached to a PDF, which are left out")

# Most files lose a printer's mark, a few signs of a formula or a page with a figure, which is not worth a look.
_MIN_UNREADABLE_SHARE = 0.05
_MIN_HIDDEN_SHARE = 0.25
MIN_SHARE_WITHOUT_TEXT = 0.1
_MAX_COVER_CHARACTERS = 2000
"""A file with attachments and no more text than this may be a mere folder for them."""


@dataclass
class Findings:
    """What has been noticed in a file so far."""

    counts: Counter[Remark] = field(default_factory=Counter[Remark])
    lost_characters: Counter[Remark] = field(default_factory=Counter[Remark])

    def note_loss(self, remark: Remark, characters: int, count: int = 1) -> None:
        if characters:
            self.lost_characters[remark] += characters
            self.counts[remark] += count

    def worth_a_look(self, page_count: int, kept_characters: int) -> Counter[Remark]:
        """Return the remarks on text that is kept although it is doubtful, and on losses that are not slight."""
        counts = +self.counts
        lost = self.lost_characters
        total = kept_characters + lost.total()
        if lost[UNREADABLE_FONT] + lost[UNKNOWN_CHARACTERS] < _MIN_UNREADABLE_SHARE * total:
            del counts[UNREADABLE_FONT], counts[UNKNOWN_CHARACTERS]
        if lost[HIDDEN] < _MIN_HIDDEN_SHARE * total:
            del counts[HIDDEN]
        if counts[NO_TEXT] < MIN_SHARE_WITHOUT_TEXT * page_count:
            del counts[NO_TEXT]
        if kept_characters > _MAX_COVER_CHARACTERS:
            del counts[ATTACHMENTS]
        return counts
