"""Everything that a client can send needs a right; what is new needs that of an administrator."""

from typing import Any, get_args

import pytest

from pyesdb.model import commands as c
from pyesdb.model.access import expand_rights
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.model.errors import AccessDenied
from pyesdb.model.names import SYSTEM
from pyesdb.server.access.rights import Identity, required_rights
from pyesdb.wire import files

SHOWN_IN_PART = {
    "ListStores", "ListTrash", "ListTemplates", "ListFigures", "ListClients", "Audit",
    "SummarizeCatalog", "ListStoreRows", "SumUpStores", "ListSubscriptionRows", "ChangedStores",
    "SummarizeStores", "RecordProjections", "RemoveProjection", "RecordForgotten",
    "RecordConsumers", "Pull", "DescribeWorkers",
}  # fmt: skip
"""Their answers have only what the client may see (tests/server/access/test_tenants.py)."""
OF_A_TRANSFER = {
    "FetchPart",
    "EndTransfer",
    "SendPart",
    "RestoreSent",
    "RestoreSentFrozen",
    "PlanSentReplacement",
}
"""They concern a file that the same token has begun, or name the store in it."""
NOBODY = Identity("nobody", (), frozenset())


BASES = (q.Query, a.Request, a.Job)
KINDS = [*get_args(c.Command), *(kind for base in BASES for kind in base.__subclasses__())]
KINDS.sort(key=str)  # workers import modules in different orders


def made(kind: type[Any]) -> Any:
    """One of a kind; the fields that name stores have a name."""
    if kind is q.SqlWithLimits:
        return kind("SELECT 1", [], 1, 1.0)
    return kind(**dict.fromkeys(kind.__struct_fields__, "tenant-8"))


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: f"{kind.__module__}.{kind.__name__}")
def test_a_client_without_rights_can_do_nothing(kind: type[Any]) -> None:
    assert files.WriteBackup in a.Request.__subclasses__()
    wanted = required_rights(made(kind), "tenant-8")
    if kind.__name__ in SHOWN_IN_PART | OF_A_TRANSFER and not wanted:
        return
    with pytest.raises(AccessDenied):
        NOBODY.check(wanted)


ON_ITS_STORE = {
    "read": {"DescribeStore", "Audit", "Verify"},
    "manage": {
        "PurgeStore", "PlanPurge",
        "CreateStore", "UpdateStore", "RemoveStore", "RecoverStore", "EraseFromTrash", "SetFrozen",
        "FinishErasure", "BackUpStore", "CompareBackup", "WriteBackup", "CopyStore", "Scavenge",
        "Redaction", "RecoverStream", "ErasePerson", "FindPerson", "ListLiveCopies",
        "ExpireFromTrash",
        "ListBackupWindows", "RestoreToTime", "RestoreToTimeFrozen", "PlanRestoreToTime",
        "CopyStoreFrozen",
        "EraseBackups", "FinishBackupErasure", "ExplainOtherCopies",
    },
}  # fmt: skip
"""The requests and jobs that each right adds. They are written here a second time on purpose."""


@pytest.mark.parametrize("right", ["write", "read", "manage"])
def test_a_right_allows_exactly_the_expected_requests(right: Any) -> None:
    client = Identity("client", ("tenant-8",), expand_rights([right]))
    allowed = {
        kind.__name__
        for kind in (*a.Request.__subclasses__(), *a.Job.__subclasses__())
        if all(client.may(*need) for need in required_rights(made(kind), "tenant-8"))
    }
    for_all = (SHOWN_IN_PART | OF_A_TRANSFER) - {"Audit"}  # this audit names a store
    assert allowed == for_all.union(*(ON_ITS_STORE.get(each, ()) for each in client.rights))


def test_a_call_that_declares_no_right_needs_an_administrator() -> None:
    manager = Identity("manager", ("*",), expand_rights(["manage"]))
    of_a_store = a.SetCopyAside("tenant-8", 1)
    assert "RIGHT" not in vars(a.SetCopyAside)
    assert required_rights(of_a_store, "tenant-8") == [("admin", SYSTEM)]
    for unlisted in (a.Request(), a.Job(), of_a_store, a.VerifyCatalog(), object()):
        with pytest.raises(AccessDenied, match="may not administer"):
            manager.check(required_rights(unlisted, "tenant-8"))
        Identity("admin").check(required_rights(unlisted, "tenant-8"))
