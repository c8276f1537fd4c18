"""The replies of nats-server may omit fields, contain nulls, and gain fields in later releases."""

import pytest

from pyesdb.cluster.nats.replies import JetStreamState, StreamInfo, StreamList, to_ack, to_reply
from pyesdb.model.errors import Unavailable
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
    with pytest.raises(Unavailable, match="missing required field"):
        to_reply({}, kind)


@pytest.mark.parametrize("state", [{}, {"last_seq": None}, {"last_seq": "7"}])
def test_a_log_without_a_valid_last_number_is_unavailable(state: dict[str, object]) -> None:
    with pytest.raises(Unavailable, match="last_seq"):
        to_reply({"state": state}, StreamInfo)


@pytest.mark.parametrize("answer", [b"{}", b'{"seq": null}', b'{"seq": "7"}'])
def test_a_reply_without_a_number_does_not_acknowledge_an_entry(answer: bytes) -> None:
    with pytest.raises(Unavailable):
        to_ack(answer)


def test_a_stream_update_preserves_settings_that_the_node_does_not_know() -> None:
    stream = log("ab", 2)
    stream.whole_config["deny_delete"] = True
    mover, _, ask = moving(placed("   "), lambda **_: [stream])
    mover.move()
    assert ask.call_args.args[2] == stream.whole_config | {"num_replicas": 3, "placement": None}
