"""Implements the rules that only older charters have, and that `tapestry found` no longer writes.

Each module implements an interface of the protocol, and only the factory of that interface imports it, as an import
contract checks. A module belongs to its factory's layer, so it may import whatever the factory may. A reviewer of
today's runs can therefore skip this package. Its behaviour must not change, because signed charters depend on it.
"""
