"""Where an s3:// URL gets its credentials, region and endpoint.

The `served` fixture sets up the environment and restores it afterwards.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from pathlib import Path

import pytest
from obstore.store import S3Store

from quiesce.storage.bucket.requests import Bucket, create_client
from tests import s3

pytestmark = pytest.mark.usefixtures("served")
URL = "s3://b/run7"
KEYS = "aws_access_key_id = {}\naws_secret_access_key = secret\n"
SSO = "[default]\nsso_start_url = {}\nsso_region = here-1\nsso_account_id = 1\nsso_role_name = r\n"


@pytest.fixture
def aws(tmp_path: Path) -> Path:
    """The ~/.aws folder of the test's home directory."""
    (tmp_path / ".aws").mkdir()
    return tmp_path / ".aws"


def signer(served: s3.Bucket) -> tuple[str, str]:
    """Send a request, and return the access key and the region in its signature."""
    assert Bucket(URL).read("root.json") is None
    return re.findall("Credential=(.+?)/[0-9]+/(.+?)/", served.signature)[0]


def test_variables_override_the_named_profile_which_overrides_the_default(served, aws):
    (aws / "config").write_text("[default]\nregion = eu-west-1\n[profile lab]\nregion = us-west-2")
    (aws / "credentials").write_text(f"[default]\n{KEYS}[lab]\n{KEYS}".format("mine", "labs"))
    assert signer(served) == ("mine", "eu-west-1")
    os.environ["AWS_PROFILE"] = "lab"
    assert signer(served) == ("labs", "us-west-2")
    os.environ.update(AWS_ACCESS_KEY_ID="set", AWS_SECRET_ACCESS_KEY="x", AWS_DEFAULT_REGION="r-1")
    assert signer(served) == ("set", "r-1")


def test_a_credential_process_is_run_for_single_deletes_too(served, aws):
    (aws / "keys").write_text('{"Version": 1, "AccessKeyId": "made", "SecretAccessKey": "x"}')
    (aws / "config").write_text(f"[default]\ncredential_process = cat {aws}/keys")
    served.fault = lambda method, key: s3.Refused(405, "No") if method == "POST" else None
    Bucket(URL).delete(["name"])
    assert served.requests[-1] == "DELETE run7/name"
    assert "Credential=made/" in served.signature


def test_a_missing_sso_login_is_reported_and_a_cached_one_is_used(served, aws):
    (aws / "config").write_text(SSO.format(served.endpoint))
    with pytest.MonkeyPatch.context() as patch:  # botocore resolves ~ at import time.
        patch.setattr("botocore.credentials.SSOProvider._SSO_TOKEN_CACHE_DIR", str(aws))
        with pytest.raises(PermissionError, match=r"SSO Token.*aws sso login"):
            signer(served)
        login = aws / f"{hashlib.sha1(served.endpoint.encode()).hexdigest()}.json"
        login.write_text('{"accessToken": "t", "expiresAt": "2200-01-01T00:00:00Z"}')
        role = dict.fromkeys(("accessKeyId", "secretAccessKey", "sessionToken"), "sso")
        answer = {"roleCredentials": {**role, "expiration": 7 * 10**12}}
        served.objects["federation/credentials"] = json.dumps(answer).encode()
        assert signer(served)[0] == "sso"


@pytest.mark.parametrize(
    ("lines", "endpoint"),
    [
        ("endpoint_url = http://localhost", "http://localhost"),
        ("services = s\n[services s]\ns3 =\n endpoint_url = http://localhost", "http://localhost"),
        (
            "endpoint_url = http://localhost\ns3 =\n addressing_style = virtual",
            "http://b.localhost",
        ),
    ],
)
def test_a_profile_names_the_endpoint_unless_a_variable_does(aws, lines, endpoint):
    (aws / "config").write_text(f"[default]\n{lines}")
    assert "endpoint" not in create_client(URL).config
    del os.environ["AWS_ENDPOINT_URL"]
    assert create_client(URL).config["endpoint"] == endpoint


@pytest.mark.parametrize("region", ["eu-west-1  # checked", '"eu-west-1"'])
def test_a_value_with_quotes_or_a_comment_is_refused_by_name(aws, region):
    (aws / "config").write_text(f"[default]\nregion = {region}")
    with pytest.raises(ValueError, match="region of the AWS profile has quotes or a comment"):
        Bucket(URL)


@pytest.mark.parametrize(
    ("key", "warned"), [("AKID  # checked", True), ('"AKID"', True), ("AKID#1", False)]
)
def test_a_key_with_quotes_or_a_comment_is_named_but_not_shown(aws, caplog, key, warned):
    (aws / "credentials").write_text(f"[default]\n{KEYS.format(key)}")
    create_client(URL)
    assert ("aws_access_key_id of the AWS profile has quotes" in caplog.text) is warned
    assert "AKID" not in caplog.text


def test_a_missing_profile_is_refused_unless_variables_have_keys(served):
    os.environ["AWS_PROFILE"] = "typo"
    with pytest.raises(ValueError, match=r"typo.*check AWS_PROFILE"):
        Bucket(URL)
    os.environ.update(AWS_ACCESS_KEY_ID="set", AWS_SECRET_ACCESS_KEY="x")
    assert signer(served)[0] == "set"


def test_the_error_for_missing_credentials_lists_their_sources(served, aws):
    (aws / "config").write_text("[default]\nregion = eu-west-1")
    served.fault = lambda method, key: "cut before"
    own = S3Store(
        "b", endpoint=served.endpoint, metadata_endpoint=served.endpoint, **s3.QUICK_CLIENT
    )
    for place in (URL, own):
        with pytest.raises(PermissionError, match=r"AWS_PROFILE.*Boto3CredentialProvider"):
            Bucket(place).read("root.json")
