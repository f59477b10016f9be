"""The member that behaves arbitrarily in random fault schedules.

adversary.py   the faulty peers: their nodes, and the lies that need a node's cooperation
sum_spoiler.py their lies in secure sums
tampering.py   the layer between those nodes and the network, which decides the fate of each frame
moods.py       the random rules that this layer follows
mutations.py   alters and invents frames, without knowing what they mean
"""
