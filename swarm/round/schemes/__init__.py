"""The summing schemes, which hold everything in which plain means and secure sums differ during a round.

scheme.py        the interface, `SummingScheme`
factory.py       chooses the scheme of a charter
plain.py         means of updates that their owners can read
secure.py        sums of updates that are masked in groups, with `failed_sums.py`
summing_peer.py  what a scheme may use of this peer, including the data-policy gate
"""
