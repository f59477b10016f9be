"""`tapestry build auto`: continues the peer's own training from the Shared Base, as the first stage of a build.

It trains what the run trains, be that an adapter or all weights, with the peer's own step and so within its memory. The
starting model, the Shared Base and the build are thus just three values of the run's flat vector.
"""
