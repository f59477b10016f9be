"""The remarks on a DOCX. Text that is certainly hidden or deleted is left out without one."""

from peers.documents.remarks import Remark

INVISIBLE = Remark(
    "passages of a DOCX that seem invisible by their colour, size, place or style are left out",
    "if readers do see them, save the document as PDF",
)
STRUCK_OUT = Remark("passages of a DOCX that are struck through are left out", is_routine=True)
PLACEHOLDER = Remark("prompts of a DOCX's form fields that were not filled in are left out", is_routine=True)
LEGACY_FONT = Remark(
    "passages of a DOCX in a font that draws other letters than it stores are left out",
    "convert them to Unicode",
)
EMBEDDED_FONT = Remark(
    "fonts that are embedded in a DOCX are not drawn, so any text that they show as bars is learnt",
    is_routine=True,
)
UNKNOWN_SYMBOL = Remark(
    "symbols of a DOCX that have no known Unicode character are left out",
    "check with `data show --text` that the meaning survives",
)
NUMBER_FIELD = Remark(
    "numbers that the fields AUTONUM and LISTNUM of a DOCX draw are left out", "to keep them, save the document as PDF"
)
OBJECT = Remark("charts, diagrams, old equations and other objects in a DOCX are left out", is_routine=True)
INSERTED_FILE = Remark("files that are embedded in a DOCX are left out", "save it again with Word")
UNCLOSED_FIELD = Remark("text after a field of a DOCX that never ends is left out", "save it again with Word")
COVERED = Remark(
    "paragraphs of a DOCX with a black or blank shape over them are left out, but other text that it covers is learnt",
    "delete any covered text, or save the document as PDF",
)
PERHAPS_COVERED = Remark(
    "pictures or shapes lie in front of the text of a DOCX, and any text that they cover is learnt",
    "delete any covered text, or save the document as PDF",
)
BESIDE_PAGE = Remark(
    "text boxes of a DOCX seem to lie beside the page, and their text is learnt all the same",
    "delete them, or save the document as PDF",
)
