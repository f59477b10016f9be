"""Records where a model came from.

`statement` defines the signed statement about a model, `subjects` lists its files, and `dsse` signs it. `mark` labels a
member's private weights, so that they are not shared by accident.
"""
