"""The settings of the outer step are part of every signed record under an adaptive schedule."""

from swarm.vector.outer import OuterStep


def test_outer_step_keeps_the_encoded_field_names_of_its_release() -> None:
    # swarm/versioning/releases.json guards the names of all other signed types, but does not list this one.
    assert OuterStep.__struct_encode_fields__ == (
        "lr",
        "momentum",
        "momentum_weight",
        "fade",
        "inner_lr_factor",
        "weight_decay_share",
        "most_inner_lag",
        "level",
        "tokens",
        # Since 0.12. They are not written while they have their defaults.
        "optimizer",
        "optimizer_steps",
        "global_steps",
    )
