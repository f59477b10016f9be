"""Tells pyright that these functions of numpy are ordinary ufuncs. Any that are not listed have an unknown type.

numpy's own stub has dozens of overloads for each of them, and pyright would need minutes for one loop of such calls.
"""

from numpy import ufunc

absolute: ufunc
add: ufunc
arctan2: ufunc
bitwise_and: ufunc
bitwise_or: ufunc
cos: ufunc
degrees: ufunc
divide: ufunc
divmod: ufunc
floor: ufunc
hypot: ufunc
isfinite: ufunc
isnan: ufunc
left_shift: ufunc
log1p: ufunc
maximum: ufunc
minimum: ufunc
multiply: ufunc
negative: ufunc
nextafter: ufunc
radians: ufunc
right_shift: ufunc
rint: ufunc
signbit: ufunc
sin: ufunc
sqrt: ufunc
square: ufunc
subtract: ufunc
