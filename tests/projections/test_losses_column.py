"""The column `losses` has the JSON of 0.7.0, whose workers may share the checkpoint."""

import json

from pyesdb.projections.checkpoints.losses import NO_LOSSES, decode_losses, encode_losses

STORED = {
    "tables": ["t"],
    "scavenged": [1, 2],
    "start": 9,
    "excused": 3,
    "repeated": 4,
    "outdated": "Why.",
    "refusal": "No.",
    "examined": "ab",
    "lacked": 5,
    "erasures": [6, 7],
    "has_erased_data": True,
    "codes": ["a"],
    "stopped_code": "b",
    "difference": "table t",
    "is_accepted": True,
    "kept": [{"types": ["E"]}],
    "values": [["k", "i1"]],
    "has_had_rows": True,
}


def test_every_key_is_read_and_written_again() -> None:
    losses = decode_losses(json.dumps(STORED))
    assert (losses.kind, losses.build.start, losses.trial.codes) == ("outdated", 9, ("a",))
    assert json.loads(encode_losses(losses)) == STORED


def test_defaults_are_left_out() -> None:
    assert encode_losses(NO_LOSSES.with_build(start=0)) is None
    assert (
        encode_losses(NO_LOSSES.with_build(start=3).with_code("a")) == '{"start":3,"codes":["a"]}'
    )
