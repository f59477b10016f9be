"""The main job on real input: two real peers continue an open model on German text, by the README's commands."""
