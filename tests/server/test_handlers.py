"""Each request has one handler, and its declaration fits its fields."""

from typing import Any, get_args

import pytest

import pyesdb
from pyesdb.cluster.admin.lost_logs import LostLogRecovery
from pyesdb.cluster.admin.member_changes import MemberAdmin
from pyesdb.cluster.admin.status import ClusterAdmin
from pyesdb.embedded.handlers import HANDLERS
from pyesdb.engine.node.statistics import StoreSampler
from pyesdb.model.calls import administration as a
from pyesdb.wire import files


def test_each_request_has_one_handler() -> None:
    kinds = [handler.kind for handler in HANDLERS] + list(get_args(files.TransferRequest))
    kinds.append(a.Pull)  # each connection or database handle answers it from its own feeds
    for owner in StoreSampler, ClusterAdmin, LostLogRecovery, MemberAdmin:
        kinds += [handler.kind for handler in object.__new__(owner).handlers()]
    assert sorted(kinds, key=str) == sorted(a.Request.__subclasses__(), key=str)


def test_a_declaration_names_only_attributes_that_exist() -> None:
    for kind in a.Request.__subclasses__():
        assert {name for name in vars(kind) if name.isupper()} <= set(vars(a.Request)), kind
        assert not any(name.isupper() for name in kind.__struct_fields__), "a client could set it"
        assert kind.RIGHT in (None, "admin") or "store_id" in kind.__struct_fields__, kind
        assert kind.REPLICA is None or kind.REPLICA[0] in kind.__struct_fields__, kind


def test_the_database_validates_a_request_before_its_handler(database: Any) -> None:
    for request, error in (
        (a.SaveTemplate("Not A Name", {}), pyesdb.InvalidConfig),
        (a.CreateStore("Not An Id", {}), pyesdb.InvalidStoreId),
        (a.RecoverStore("shop", ""), pyesdb.InvalidStoreId),
        (a.UpdateStore("default", {"max_events": -1}), pyesdb.InvalidConfig),
    ):
        with pytest.raises(error):
            database._backend.administer(request)
