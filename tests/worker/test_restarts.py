"""The fixtures really restart the database. Otherwise their tests would prove less."""

import pytest

from pyesdb import NewEvent
from tests.support.worker.harness import Harness, result_of


@pytest.mark.smoke
@pytest.mark.parametrize("call", ["run", "run_until_idle"])
def test_the_first_worker_meets_a_restarted_database(rig: Harness, call: str) -> None:
    rig.db.create_store("t-1").append("s", NewEvent("E"))
    creator = rig.local_db._backend.node  # `node_of` would prevent the restart
    worker = rig.worker()
    worker.projection(rig.projection(), into=rig.into)
    if call == "run":
        with rig.running(worker):
            rig.until(lambda: rig.count("t-1"))
    else:
        result_of(worker.run_until_idle())
    assert rig.count("t-1") == 1
    assert creator.ended is not None
