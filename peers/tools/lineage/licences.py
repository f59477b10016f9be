"""A data set's rights as SPDX expressions, if they are valid ones. The list of licences is that of `packaging`."""

from packaging.licenses import InvalidLicenseExpression, canonicalize_license_expression


def spdx_expression(text: str) -> str | None:
    """The expression in its canonical spelling, such as "CC0-1.0" for "cc0-1.0"; None if the text is no expression."""
    try:
        return str(canonicalize_license_expression(text))
    except InvalidLicenseExpression:
        return None
