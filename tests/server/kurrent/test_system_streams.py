"""System streams that PyESDB lacks, and stream metadata as other clients write it."""

from typing import Any

import pytest

from tests.support.kurrent.raw import STREAMS, RawClient, framed, messages
from tests.support.kurrent.server import KurrentServer, event, official

pytestmark = pytest.mark.slow

kurrent = official()
errors = kurrent.exceptions


@pytest.mark.parametrize(
    "name", ["$streams", "$bc-k", "$category-a", "$all", "$persistentsubscription-a::g-parked"]
)
def test_an_unsupported_system_stream_is_refused(client: Any, name: str) -> None:
    for call in client.get_stream, client.subscribe_to_stream:
        with pytest.raises(errors.KurrentDBClientError, match="does not have the system stream"):
            call(name)


@pytest.mark.parametrize("name", ["$ce-a-b", "$et-", "$settings"])
def test_subscribing_to_an_unknown_system_stream_is_refused(client: Any, name: str) -> None:
    with pytest.raises(errors.NotFoundError):
        client.get_stream(name)
    with pytest.raises(errors.KurrentDBClientError, match="does not have the system stream"):
        client.subscribe_to_stream(name)


def test_a_filter_that_mixes_an_index_with_other_prefixes_is_refused(
    open_server: KurrentServer,
) -> None:
    options = {"all": {}, "count": 1, "filter": {"stream": {"prefixes": ["$idx-ce-a", "b"]}}}
    with RawClient(open_server) as raw:
        response = raw.call(STREAMS + "Read", framed(messages().ReadRequest(options=options)))
    assert "the only prefix" in response.status[1]


@pytest.mark.parametrize("age", [10**10 - 1, 10**10, 180 * 86_400_000, 3650 * 86_400_000])
def test_a_max_age_in_milliseconds_is_kept(client: Any, native: Any, age: int) -> None:
    client.append_to_stream("a", events=event(), current_version=kurrent.StreamState.ANY)
    client.set_stream_metadata("a", metadata={"$maxAge": age})
    assert client.get_stream_metadata("a")[0] == {"$maxAge": age}
    native.scavenge()
    assert len(client.get_stream("a")) == 1
    native.set_stream_metadata("a", max_age=60)
    assert client.get_stream_metadata("a")[0] == {"$maxAge": 60}


def test_a_stream_with_only_metadata_exists(client: Any, native: Any) -> None:
    exists, repeated = kurrent.StreamState.EXISTS, event()
    for name in "abcde":
        client.set_stream_metadata(name, metadata={"$maxCount": 10})
    for _ in range(2):
        client.append_to_stream("a", events=repeated, current_version=exists)
    parts = [kurrent.NewEvents(name, [event()], exists) for name in ("b", "c", "missing")]
    with pytest.raises(errors.WrongCurrentVersionError, match="missing"):
        client.multi_append_to_stream(parts)
    client.multi_append_to_stream(parts[:2])
    client.delete_stream("d", current_version=exists)
    client.tombstone_stream("e", current_version=exists)
    assert [stored.stream for stored in native.read_all(hidden=True)] == ["a", "b", "c"]
    assert native.stream_info("e").state == "tombstoned"
