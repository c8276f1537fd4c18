"""A bucket's error has the message of the server or of the library, and no secret."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.model.error_text import to_message
from tests.support.fake_s3 import Answer, FakeS3, refusal
from tests.support.s3 import KEY_ID, SECRET

KMS = "arn:aws:sts::1:assumed-role/shop/x is not authorized to perform: kms:GenerateDataKey"


def fail_with(s3: FakeS3, answer: Answer) -> pyesdb.PyesdbError:
    s3.intercept = lambda _: answer
    with pytest.raises(pyesdb.PyesdbError) as caught:
        open_bucket(s3.url).create("object", b"")
    return caught.value


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        (refusal(403, "AccessDenied", KMS), KMS),
        (refusal(400, "KMS.DisabledException", "Key &apos;a&apos; is off"), "Key 'a' is off"),
        (refusal(403, "AuthorizationFailure", "Wrong network.\nRequestId:7"), '"Wrong network"'),
        (Answer(403, b"Blocked by the proxy"), "Blocked by the proxy"),
    ],
    ids=["right", "entities", "lines", "plain"],
)
def test_the_servers_message_is_quoted_but_hidden_from_tenants(
    fake_s3: FakeS3, answer: Answer, cause: str
) -> None:
    error = fail_with(fake_s3, answer)
    assert [part.public for part in to_message(error).parts if cause in part.text] == [""]
    assert str(fail_with(fake_s3, answer)) == str(error)  # or each round would log it again


@pytest.mark.parametrize(
    "secret", [KEY_ID, SECRET, "ASIA" + "D" * 16, "dummy/" * 7, "sig=dummy", "Bearer dum.my"]
)
def test_a_quoted_secret_is_masked(fake_s3: FakeS3, secret: str) -> None:
    error = fail_with(fake_s3, refusal(403, "AccessDenied", f"Got {secret} today"))
    assert '"Got *** today"' in str(error)
    assert "dummy" not in str(error)


@pytest.mark.parametrize(
    ("variable", "cause"),
    [("AWS_SECRET_ACCESS_KEY", "SecretAccessKey"), ("AWS_ACCESS_KEY_ID", "AccessKeyId")],
)
def test_half_a_key_is_an_invalid_setting(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch, variable: str, cause: str
) -> None:
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", fake_s3.endpoint)
    monkeypatch.delenv(variable)
    with pytest.raises(pyesdb.InvalidConfig, match=f"Missing {cause}"):
        open_bucket(fake_s3.url)


def test_a_malformed_key_file_is_not_quoted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key.json").write_text('"dummy"')
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT", str(tmp_path / "key.json"))
    with pytest.raises(pyesdb.InvalidConfig, match="decode service account") as caught:
        open_bucket("gs://bucket/shop")  # this sends no request
    assert "dummy" not in str(caught.value)


def test_an_ignored_profile_is_named(fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "AWS_PROFILE" not in str(fail_with(fake_s3, refusal(403, "AccessDenied")))
    monkeypatch.setenv("AWS_PROFILE", "shop")
    assert "AWS_PROFILE is ignored" in str(fail_with(fake_s3, refusal(403, "AccessDenied")))
    assert "AWS_PROFILE" not in str(fail_with(fake_s3, refusal(400, "EntityTooLarge")))
