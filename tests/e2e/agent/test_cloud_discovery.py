"""The clouds' real SDKs against stubs, in a network namespace with no way out: SDKs ask metadata addresses."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rostra.agent.settings.joins import has_sdk
from tests.support.cloud_stubs import REGION, ZONES
from tests.support.marks import long_except

ISOLATED = ["unshare", "--net", "--map-root-user", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]
AWS_ANYWHERE = "tag_key=role tag_value=server secret_access_key=s3cret access_key_id="
AWS = f"region={REGION} {AWS_ANYWHERE}"
GCE = "credentials_file=$DIR/gce.json zone_pattern=eu-.* tag_value="
AZURE = "subscription_id=s tenant_id=t client_id=c secret_access_key="
OUTCOMES = {
    "aws": {
        f"{AWS}right-s3cret": ["10.0.0.1", "10.0.0.2"],
        f"{AWS}right-s3cret addr_type=public_v4": ["192.0.2.2"],
        f"{AWS}right-s3cret addr_type=unknown": ["10.0.0.1", "10.0.0.2"],
        f"{AWS}wrong-s3cret": "ClientError (AuthFailure)",
        **{f"{AWS_ANYWHERE}right-s3cret-{n}": ["10.0.0.1", "10.0.0.2"] for n in range(len(ZONES))},
        "tag_key=role tag_value=server": "the instance metadata names no region: add region=",
    },
    "gce": {
        f"{GCE}server": ["10.0.0.1", "10.0.0.2", "10.0.1.1", "10.0.1.2"],
        f"{GCE}server project_name=shop label_key=page label_value=2": ["10.0.0.2"],
        f"{GCE}server project_name=failing": ["10.0.0.1"],
        f"{GCE}server project_name=unfiltered": ["10.0.0.1", "10.0.0.2"],
        f"{GCE}absent": "no instance matches",
        f"{GCE}server project_name=other": "HttpError (403)",
    },
    "azure": {
        f"{AZURE}right-s3cret tag_name=role tag_value=server": ["10.0.0.1"],
        f"{AZURE}right-s3cret resource_group=g vm_scale_set=set": ["10.0.0.2"],
        f"{AZURE}wrong-s3cret tag_name=role tag_value=server": "HttpResponseError (403)",
    },
}


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("provider", long_except(OUTCOMES, "aws"))
def test_provider_finds_tagged_instances_and_reports_no_credentials(provider, tmp_path):
    if not has_sdk(provider):
        pytest.skip(f"the SDK is not installed: pip install -c constraints.txt -e '.[{provider}]'")
    if not all(map(shutil.which, ("unshare", "openssl"))) or subprocess.run([*ISOLATED, "true"]).returncode:
        pytest.skip("needs openssl, and a network namespace")
    entries = [f"provider={provider} endpoint=$URL/ {keys}" for keys in OUTCOMES[provider]]
    stubs = Path(__file__).parents[2] / "support" / "cloud_stubs.py"
    environment = {name: value for name, value in os.environ.items() if name in ("PATH", "PYTHONPATH")}
    command = [*ISOLATED, sys.executable, "-P", stubs, tmp_path, *entries]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == list(OUTCOMES[provider].values()), done.stderr
