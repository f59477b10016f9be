"""Writes a number in one of Word's formats for lists and notes, such as "iv", "c" or "十二".

Most counter styles of CSS are among them, so the lists of HTML are numbered here too.
"""

# The tables hold letters and digits that resemble Latin ones on purpose.
# ruff: noqa: RUF001

from collections import Counter
from string import ascii_lowercase, ascii_uppercase

from peers.documents.remarks import Remark

UNKNOWN_NUMBER_FORMAT = Remark("automatic numbers of a DOCX in an unusual format are written as digits")

_MAX_SPELLED_NUMBER = 9999
_MAX_REPEATED_LETTERS = 30
_RUSSIAN = "абвгдежзиклмнопрстуфхцчшщыэюя"
_GREEK = "αβγδεζηθικλμνξοπρστυφχψω"
_ALPHABETS = {
    "lowerLetter": ascii_lowercase,
    "upperLetter": ascii_uppercase,
    "russianLower": _RUSSIAN,
    "russianUpper": _RUSSIAN.upper(),
    "α, β, γ, ...": _GREEK,
    "Α, Β, Γ, ...": _GREEK.upper(),
    "hebrew2": "אבגדהוזחטיכלמנסעפצקרשת",
    "arabicAlpha": "أبتثجحخدذرزسشصضطظعغفقكلمنهوي",
    "arabicAbjad": "أبجدهوزحطيكلمنسعفصقرشتثخذضظغ",
    "thaiLetters": "กขคงจฉชซฌญฎฏฐฑฒณดตถทธนบปผฝพฟภมยรลวศษสหฬอฮ",
    # Word has these two the other way round than their names say.
    "hindiVowels": "कखगघङचछजझञटठडढणतथदधनऩपफबभमयरऱलळऴवशषसह",
    "hindiConsonants": "अआइईउऊऋऌऍऎएऐऑऒओऔ",
    "chicago": "*†‡§",
}
"""After its last letter, an alphabet starts again with each letter doubled."""
_AIUEO = "アイウエオカキクケコサシスセソタチツテトナニヌネノハヒフヘホマミムメモヤユヨラリルレロワヲン"
_IROHA = "イロハニホヘトチリヌルヲワカヨタレソツネナラムウヰノオクヤマケフコエテアサキユメミシヱヒモセスン"
_CIRCLED = "①②③④⑤⑥⑦⑧⑨⑩⑪⑫⑬⑭⑮⑯⑰⑱⑲⑳"
_SERIES = {
    **dict.fromkeys(("aiueo", "aiueoFullWidth"), _AIUEO),
    **dict.fromkeys(("iroha", "irohaFullWidth"), _IROHA),
    **dict.fromkeys(("decimalEnclosedCircle", "decimalEnclosedCircleChinese"), _CIRCLED),
    "ideographEnclosedCircle": "㊀㊁㊂㊃㊄㊅㊆㊇㊈㊉",
    "ideographTraditional": "甲乙丙丁戊己庚辛壬癸",
    "ideographZodiac": "子丑寅卯辰巳午未申酉戌亥",
    "ganada": "가나다라마바사아자차카타파하",
    "chosung": "ㄱㄴㄷㄹㅁㅂㅅㅇㅈㅊㅋㅌㅍㅎ",
}
_IDEOGRAPHS = "〇一二三四五六七八九"
_DIGITS = {
    **dict.fromkeys(("decimalFullWidth", "decimalFullWidth2"), "０１２３４５６７８９"),
    **dict.fromkeys(("ideographDigital", "taiwaneseDigital", "japaneseDigitalTenThousand"), _IDEOGRAPHS),
    "koreanDigital": "영일이삼사오육칠팔구",
    "hindiNumbers": "०१२३४५६७८९",
    "thaiNumbers": "๐๑๒๓๔๕๖๗๘๙",
}
_TEMPLATES = {
    **dict.fromkeys(("decimal", "decimalHalfWidth"), "{}"),
    "decimalZero": "{:02}",
    "001, 002, 003, ...": "{:03}",
    "0001, 0002, 0003, ...": "{:04}",
    "00001, 00002, 00003, ...": "{:05}",
    "decimalEnclosedParen": "({})",
    "decimalEnclosedFullstop": "{}.",
    "numberInDash": "- {} -",
    "hex": "{:X}",
    "none": "",
    "bullet": "",
}
_CHINESE_FORMATS = ("chineseCounting", "chineseCountingThousand", "taiwaneseCounting", "taiwaneseCountingThousand")
_ROMAN_NUMERALS = tuple(
    zip(
        (1000, 900, 500, 400, 100, 90, 50, 40, 10, 9, 5, 4, 1),
        ("m", "cm", "d", "cd", "c", "xc", "l", "xl", "x", "ix", "v", "iv", "i"),
        strict=True,
    )
)
_HEBREW_NUMERALS = tuple(
    zip((400, 300, 200, *range(100, 10, -10), *range(10, 0, -1)), "תשרקצפעסנמלכיטחזוהדגבא", strict=True)
)


def format_number(number: int, number_format: str, counts: Counter[Remark]) -> str:
    """Return the number as Word shows it, or in digits if the format is unknown or depends on the language."""
    if number_format in _TEMPLATES:
        return _TEMPLATES[number_format].format(number)
    # Word itself falls back to digits for very large numbers, and a level that is not in use may be at zero.
    if not 1 <= number <= _MAX_SPELLED_NUMBER:
        return str(number)
    spelled = _spelled(number, number_format)
    if spelled is None:
        counts[UNKNOWN_NUMBER_FORMAT] += 1
    return spelled or str(number)


def _spelled(number: int, number_format: str) -> str | None:
    if number_format in _ALPHABETS:
        alphabet = _ALPHABETS[number_format]
        rounds, index = divmod(number - 1, len(alphabet))
        return alphabet[index] * (rounds + 1) if rounds < _MAX_REPEATED_LETTERS else None
    if number_format in _SERIES:
        return _SERIES[number_format][number - 1 : number] or None
    if number_format in _DIGITS:
        return "".join(_DIGITS[number_format][int(digit)] for digit in str(number))
    if number_format in _CHINESE_FORMATS:
        return _chinese(number)
    match number_format:
        case "lowerRoman":
            return _additive(number, _ROMAN_NUMERALS)
        case "upperRoman":
            return _additive(number, _ROMAN_NUMERALS).upper()
        case "hebrew1":
            # 15 and 16 are written as 9 + 6 and 9 + 7, because the regular forms spell a name of God.
            return _additive(number, _HEBREW_NUMERALS).replace("יה", "טו").replace("יו", "טז")
        case "japaneseCounting":
            return _counted(number, _IDEOGRAPHS, "十百千")
        case "koreanCounting":
            return _counted(number, _DIGITS["koreanDigital"], "십백천")
        case _:
            return None


def _additive(number: int, numerals: tuple[tuple[int, str], ...]) -> str:
    text = ""
    for value, numeral in numerals:
        times, number = divmod(number, value)
        text += numeral * times
    return text


def _places(number: int, units: str) -> list[tuple[int, str]]:
    """Return each digit with the word for its place, beginning with the highest."""
    digits = [int(digit) for digit in reversed(str(number))]
    return list(zip(digits, ("", *units), strict=False))[::-1]


def _counted(number: int, digits: str, units: str) -> str:
    """Return a Japanese or Korean number, which says "hundred" for "one hundred" and omits zeros."""
    text = ""
    for digit, unit in _places(number, units):
        if digit == 1 and unit:
            text += unit
        elif digit:
            text += digits[digit] + unit
    return text


def _chinese(number: int) -> str:
    text = "".join(_IDEOGRAPHS[digit] + unit if digit else "零" for digit, unit in _places(number, "十百千"))
    text = text.replace("零零", "零").rstrip("零")
    return text.removeprefix("一") if 10 <= number < 20 else text
