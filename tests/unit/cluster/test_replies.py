"""The replies of nats-server may omit fields, contain nulls, and gain fields in later releases."""

import msgspec
import pytest

from pyesdb.cluster.nats.replies import JetStreamState, StreamInfo, StreamList, to_reply
from tests.support.cluster.moving import moving
from tests.support.cluster.zones import log, placed


def test_null_means_absent_and_unknown_fields_are_ignored() -> None:
    assert to_reply({"total": 0, "limit": 256, "streams": None}, StreamList).streams == []
    stream = {"name": "log", "state": {"last_seq": 7}, "cluster": {"replicas": None}, "new": 1}
    accounts = [{"stream_detail": None}, {"stream_detail": [stream]}]
    state = to_reply({"meta_cluster": None, "account_details": accounts}, JetStreamState)
    assert state.meta_cluster.leader == ""
    assert [(each.state.last_seq, each.cluster.replicas) for each in state.streams] == [(7, [])]


@pytest.mark.parametrize("kind", [StreamInfo, StreamList])
def test_an_empty_reply_is_not_mistaken_for_an_empty_log_or_list(kind: type) -> None:
    with pytest.raises(msgspec.ValidationError, match="missing required field"):
        to_reply({}, kind)


def test_an_update_repeats_the_settings_that_a_node_does_not_read() -> None:
    stream = log("ab", 2)
    stream.whole_config["deny_delete"] = True
    mover, _, ask = moving(placed("   "), lambda **_: [stream])
    mover.move()
    assert ask.call_args.args[1] == stream.whole_config | {"num_replicas": 3, "placement": None}
