"""What `doctor` reports about continuous backup."""

import pytest

import pyesdb
from pyesdb import operations
from tests.support.shipping import Site


def findings(site: Site) -> list[operations.Finding]:
    diagnosis = operations.doctor(site.data, environ={})
    return [finding for finding in diagnosis.findings if finding.area == "backup"]


def test_doctor_gives_a_hint_for_a_stopped_shipper_until_the_backup_is_turned_off(
    site: Site,
) -> None:
    site.write("acme", "first")
    assert [finding.level for finding in findings(site)] == ["ok"]
    site.shipper.close()
    site.clock.move(seconds=90)
    [finding] = findings(site)
    assert finding.level == "hint"
    assert "90 s" in finding.what
    operations.stop_shipping(site.db)
    assert findings(site) == []


def test_a_failing_bucket_is_a_problem(site: Site) -> None:
    site.bucket.touch()
    with pytest.raises(pyesdb.PyesdbError) as failure:
        site.write("acme", "first")
    [finding] = findings(site)
    assert (finding.level, finding.advice) == ("problem", str(failure.value))


def test_only_a_long_lag_gets_a_warning() -> None:
    assert operations.BackupStatus("file:///b", running=True, lag=20).warning is None
    assert operations.BackupStatus("file:///b", running=True, lag=600).warning is not None
