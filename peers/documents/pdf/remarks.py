"""What the owner of a PDF is told about text that is left out or may be wrong."""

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
GUESSED_SPACES = Remark(
    "ends of Korean lines where it is guessed whether the word goes on",
    "use the document from which the PDF was made, if you have it",
)
ANNOTATION_TEXT = Remark(
    "filled form fields and text boxes added to a PDF, which are left out", "to include them, print it to a new PDF"
)
ATTACHMENTS = Remark("files attached to a PDF, which are left out")
