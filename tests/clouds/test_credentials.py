# SPDX-License-Identifier: Apache-2.0
"""What head and nodes get of this machine's credentials. The real botocore, obstore and Modal SDK
read the files; S3 and the login services are on loopback."""

import hashlib
import json
import os
import subprocess
import sys
import threading
import time
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs

import botocore.credentials
import botocore.tokens
import pytest
from shared.clouds.bridge_fixtures import Bridge
from shared.paths import PYTHON_SOURCES
from shared.strict_s3 import StrictS3

from yeto.bridge.credentials import aws, login, machines, methods
from yeto.errors import YetoError

KEYS = "aws_access_key_id = {}\naws_secret_access_key = {}-secret\n"
WRITER = "[default]\n" + KEYS.format("writer", "first")
OUTPUT = {"url": "s3://runs/out", "writes": True, "on_nodes": False}
SNAPSHOTS = {"url": "s3://runs/snapshots", "writes": True, "on_nodes": True}
SSO = """[profile team]
sso_session = work
sso_account_id = 111
sso_role_name = dev
[sso-session work]
sso_start_url = https://work.example
sso_region = us-east-1
"""
ROLE = "[profile team]\nrole_arn = arn:aws:iam::111122223333:role/dev\nsource_profile = base\n"


def stamp(hours):
    return datetime.fromtimestamp(time.time() + 3600 * hours, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class Logins(BaseHTTPRequestHandler):
    """AWS's SSO and STS, Google's tokens, and empty lists of Google's and Azure's stores."""

    def do_GET(self):
        self.server.seen.append(f"{self.path} {self.headers['Authorization']}")
        keys = {"accessKeyId": "writer", "secretAccessKey": "short", "sessionToken": "session"}
        keys["expiration"] = int(time.time() + 3600) * 1000
        if self.path.startswith("/federation"):
            self.answer(json.dumps({"roleCredentials": keys}))
        else:
            self.answer("<Result><Blobs></Blobs></Result>", 404 if self.command == "HEAD" else 200)

    do_HEAD = do_GET

    def do_POST(self):
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        if "refresh_token" in form:
            status = 200 if form["refresh_token"] == ["good-refresh"] else 400
            return self.answer('{"access_token": "google-hour", "expires_in": 3600}', status)
        keys = "<AccessKeyId>writer</AccessKeyId><SecretAccessKey>short</SecretAccessKey>"
        keys += f"<SessionToken>session</SessionToken><Expiration>{stamp(1)}</Expiration>"
        result = f"<AssumeRoleResult><Credentials>{keys}</Credentials></AssumeRoleResult>"
        return self.answer(f"<AssumeRoleResponse>{result}</AssumeRoleResponse>")

    def answer(self, text, status=200):
        self.wfile.write(f"HTTP/1.0 {status} -\r\n\r\n{text}".encode())


@pytest.fixture(scope="module")
def logins():
    with ThreadingHTTPServer(("127.0.0.1", 0), Logins) as server:
        server.seen, server.url = [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def s3():
    with StrictS3() as server:
        yield server


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path, s3, logins):
    """Writes files into an empty home, on a machine of no cloud."""
    for name in list(os.environ):
        if name not in ("PATH", "PYTEST_CURRENT_TEST"):
            monkeypatch.delenv(name)
    folder = tmp_path / "home"
    monkeypatch.setattr(login, "_FIRMWARE", tmp_path / "firmware")
    monkeypatch.chdir(tmp_path)
    for reader in (botocore.credentials.SSOProvider, botocore.tokens.SSOTokenProvider):
        monkeypatch.setattr(reader, "_SSO_TOKEN_CACHE_DIR", str(folder / ".aws/sso/cache"))
    for name, value in {
        "HOME": folder,
        "PYTHONPATH": PYTHON_SOURCES,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ENDPOINT_URL_S3": s3.url,
        "AWS_ENDPOINT_URL": logins.url,
    }.items():
        monkeypatch.setenv(name, str(value))

    def write(files, **variables):
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value).replace("~", str(folder)))
        return folder

    return write


def run(*stores, head="aws", islands=("aws",), hours=None):
    """The native program passes on a named endpoint; here that is the one of the logins."""
    given = {"AWS_ENDPOINT_URL": os.environ["AWS_ENDPOINT_URL"]}
    fields = {"head": head, "islands": list(islands), "stores": list(stores), "hours": hours}
    return fields | {"head_variables": given, "node_variables": given}


def notes(fields):
    return " | ".join(methods.check(fields, False)["notes"])


def newer(fields, history="null"):
    return methods.newer(fields, json.loads(history))


def end_of(fields, cloud="aws"):
    return json.loads(newer(fields)["history"])[cloud]["end"]


def refusal(call, *arguments):
    with pytest.raises(YetoError) as caught:
        call(*arguments)
    return caught.value


def head_gets(fields):
    folder = Path(f"head-{len(os.listdir())}")
    variables = methods.for_head(fields, str(folder))["variables"]
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert all(path.stat().st_mode & 0o077 == 0 for path in files)
    return variables, {str(path.relative_to(folder)): path.read_text() for path in files}


def log_in_by_sso(home, **token):
    name = f".aws/sso/cache/{hashlib.sha1(b'work').hexdigest()}.json"
    files = {".aws/config": SSO, ".aws/sso/cache/other.json": "other-login"}
    home(files | {name: {"accessToken": "sso-token", **token}}, AWS_PROFILE="team")
    return name


def test_aws_configure_is_enough_for_a_bucket_in_another_region(home, s3):
    other = "[other]\n" + KEYS.format("other", "other")
    home({".aws/credentials": WRITER + other, ".aws/config": "[default]\nregion = eu-west-1\n"})
    assert notes(run(OUTPUT, SNAPSHOTS)) == ""
    assert [method for method, _, key_id in s3.requests if not key_id] == ["HEAD"], "asked once"
    written = [key.partition("/")[0] for method, key, _ in s3.requests if method == "PUT"]
    assert written == ["snapshots", "out", "snapshots"] and not s3.objects
    variables, files = head_gets(run(OUTPUT))
    assert variables["YETO_S3_REGIONS"] == "runs=us-east-2" and not files
    assert variables["AWS_SECRET_ACCESS_KEY"] == "first-secret"
    assert "AWS_ACCESS_KEY_ID" not in methods.for_nodes(run(OUTPUT))["variables"]
    submitter = Bridge(dict(os.environ))
    assert submitter.call("list", url="s3://runs/out") == {"keys": []}
    submitter.close()


def test_moved_files_and_the_endpoint_of_a_profile_are_followed(home, s3, monkeypatch):
    config = f"[profile team]\nservices = own\n[services own]\ns3 =\n  endpoint_url = {s3.url}\n"
    files = {"keys": WRITER.replace("default", "team"), "config": config}
    home(
        files, AWS_SHARED_CREDENTIALS_FILE="~/keys", AWS_CONFIG_FILE="~/config", AWS_PROFILE="team"
    )
    fields = run(SNAPSHOTS)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3")
    variables = methods.for_nodes(fields)["variables"]
    assert (variables["AWS_ACCESS_KEY_ID"], variables["AWS_ENDPOINT_URL_S3"]) == ("writer", s3.url)


def test_keys_that_can_only_read_are_refused_where_the_run_writes(home, s3):
    home({".aws/credentials": WRITER.replace("writer", "reader")})
    rows = {"url": "s3://runs/rows/*.jsonl", "writes": False, "on_nodes": True}
    error = refusal(methods.check, run(rows, OUTPUT), False)
    assert (
        error.code == "E_CREDENTIALS" and "head node could not write to s3://runs/out" in error.what
    )
    s3.requests.clear()
    assert methods.check(run(OUTPUT), True)["notes"] == []
    assert {method for method, *_ in s3.requests} <= {"GET", "HEAD"}, "a dry run writes nothing"


@pytest.mark.parametrize(
    ("url", "hint"),
    [("s3://runs/a", "aws configure"), ("gs://runs/a", "gcloud"), ("az://runs/a", "az login")],
)
def test_no_credentials_are_reported_with_the_login_command(home, s3, url, hint):
    home({}, AZURE_STORAGE_ACCOUNT="account")
    fields = run(SNAPSHOTS | {"url": url}, head="", islands=["lambda"])
    error = refusal(methods.check, fields, False)
    assert error.code == "E_CREDENTIALS" and hint in error.hint and not s3.requests
    assert "own role or login" in notes(fields | {"islands": ["ssh"]})


def test_the_metadata_service_is_asked_only_on_a_machine_of_aws(home, tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(
        botocore.credentials.InstanceMetadataProvider, "load", lambda _: asked.append(True)
    )
    assert refusal(aws.signer).code == "E_CREDENTIALS" and not asked
    (tmp_path / "firmware").mkdir()
    (tmp_path / "firmware/sys_vendor").write_text("Amazon EC2\n")
    assert refusal(aws.signer).code == "E_CREDENTIALS" and asked


def test_an_sso_login_reaches_the_head_and_only_short_keys_reach_nodes(home):
    end = stamp(5)
    token = log_in_by_sso(home, expiresAt=end)
    fields = run(OUTPUT, SNAPSHOTS, head="nebius")
    home({".nebius/credentials.json": "{}"})
    assert end_of(fields) == login.seconds_of(end) and notes(fields) == ""
    variables, files = head_gets(fields)
    assert set(files) == {".aws/config", token} and "AWS_ACCESS_KEY_ID" not in variables
    nodes = methods.for_nodes(fields)
    assert nodes["variables"]["AWS_SESSION_TOKEN"] == "session" and "sso-token" not in str(nodes)
    assert nodes["renew_s"] == 300


def test_a_newer_sso_login_reaches_the_head_as_a_file_and_an_older_one_never_does(home):
    token = log_in_by_sso(home, expiresAt=stamp(1))
    history = newer(run(OUTPUT))["history"]
    assert newer(run(OUTPUT), history)["clouds"] == []
    log_in_by_sso(home, expiresAt=(end := stamp(8)))
    found = newer(run(OUTPUT), history)
    assert found["clouds"] == ["aws"] and end.encode() in bytes.fromhex(found["head_files"][token])
    assert "sso-token" not in found["history"]
    log_in_by_sso(home, expiresAt=stamp(2))
    assert newer(run(OUTPUT), found["history"])["clouds"] == []


def test_an_access_key_takes_the_place_of_a_session_token(home):
    home({}, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b", AWS_SESSION_TOKEN="c")
    history = newer(run(OUTPUT))["history"]
    home({}, AWS_ACCESS_KEY_ID="writer", AWS_SESSION_TOKEN="")
    lines = newer(run(OUTPUT), history)["head_lines"].splitlines()
    assert {"AWS_ACCESS_KEY_ID=writer", "AWS_SESSION_TOKEN="} <= set(lines)


def test_a_shell_with_another_profile_or_token_gives_the_run_nothing(home, monkeypatch):
    profiles = WRITER.replace("default", "limited") + WRITER.replace("writer", "admin")
    home({".aws/credentials": profiles}, AWS_PROFILE="limited", HF_TOKEN="limited")
    history = newer(run() | {"head_variables": {"HF_TOKEN": "limited"}})["history"]
    monkeypatch.delenv("AWS_PROFILE")
    monkeypatch.delenv("HF_TOKEN")
    with_saved_token = run() | {"head_variables": {"HF_TOKEN": "admin"}}
    assert newer(with_saved_token, history)["clouds"] == []
    home({}, AWS_ACCESS_KEY_ID="admin", AWS_SECRET_ACCESS_KEY="secret")
    assert newer(with_saved_token, history)["clouds"] == []
    assert "hub" not in newer(with_saved_token, newer(run())["history"])["clouds"]


def test_a_head_that_cannot_stop_needs_a_lasting_login_to_its_store(home):
    home({".aws/credentials": WRITER, ".lambda_cloud/lambda_keys": "api_key = key\n"})
    fields = run(OUTPUT, head="lambda", islands=["lambda"])
    assert notes(fields) == ""
    home({".aws/credentials": WRITER + "aws_session_token = session\n"})
    assert "lambda cannot stop it" in refusal(methods.check, fields, False).what
    assert notes(fields | {"has_cost_limit": False}) == ""


RENEWAL = """
import os, pathlib
from yeto.bridge import store
for key in ("reader", "writer"):
    pathlib.Path(os.environ["YETO_CREDENTIALS_FILE"]).write_text(f"AWS_ACCESS_KEY_ID={key}\\n")
    store.list_keys("s3://runs")
"""


def test_a_learner_takes_the_keys_that_its_node_has_renewed(home, s3):
    home({}, AWS_ACCESS_KEY_ID="first", AWS_SECRET_ACCESS_KEY="s", YETO_CREDENTIALS_FILE="renewed")
    subprocess.run([sys.executable, "-c", RENEWAL], check=True)
    assert [key_id for _, _, key_id in s3.requests if key_id] == ["reader", "writer"]


def test_sso_logins_of_unknown_life_and_expired_ones(home):
    log_in_by_sso(home, expiresAt=stamp(1), refreshToken="refresh")
    assert end_of(run()) is None and notes(run(hours=1)) == ""
    log_in_by_sso(home, expiresAt=stamp(-1))
    assert "aws sso login" in refusal(methods.check, run(), False).hint


def test_an_assumed_role_travels_with_its_source_and_no_other_profile(home):
    keys = "[base]\n" + KEYS.format("base", "base") + WRITER
    home({".aws/config": ROLE, ".aws/credentials": keys}, AWS_PROFILE="team")
    assert notes(run(OUTPUT)) == ""
    config = head_gets(run())[1][".aws/config"]
    assert "base-secret" in config and "first-secret" not in config and "default" not in config
    assert "base-secret" not in str(methods.for_nodes(run(SNAPSHOTS)))
    home({".aws/config": ROLE + "mfa_serial = device\n"})
    assert "export-credentials" in refusal(methods.check, run(), False).hint


def test_keys_of_a_credential_process_cannot_be_renewed_on_a_head(home):
    keys = {"Version": 1, "AccessKeyId": "writer", "SecretAccessKey": "short"}
    home({".aws/config": f"[default]\ncredential_process = cat {home({'keys': keys})}/keys\n"})
    assert notes(run(head="gcp")) == "", "these do not expire"
    home({"keys": keys | {"SessionToken": "session", "Expiration": (end := stamp(2))}})
    assert end_of(run(head="gcp")) == login.seconds_of(end)
    assert "cannot be copied" in refusal(methods.check, run(OUTPUT), False).what
    home({".sky/config.yaml": {"aws": {"remote_identity": [{"*-head-*": "mine"}]}}})
    assert "own role or login will be used, which was not checked" in notes(run(OUTPUT))
    assert "AWS_ACCESS_KEY_ID" not in head_gets(run())[0]


def test_session_tokens_have_a_known_end_or_an_unknown_one(home):
    home({".aws/credentials": WRITER + "aws_session_token = session\n"})
    assert end_of(run()) is None and notes(run(hours=1)) == ""
    home({}, AWS_ACCESS_KEY_ID="a", AWS_SESSION_TOKEN="b", AWS_CREDENTIAL_EXPIRATION=stamp(-1))
    assert "expired at" in refusal(methods.check, run(), False).what


def test_a_google_user_login_stays_on_the_head_and_nodes_get_a_token(home, logins):
    user = {"type": "authorized_user", "refresh_token": "good-refresh", "token_uri": logins.url}
    files = {
        "gcloud/configurations/config_default": "[core]\naccount = me@example.com\n",
        "gcloud/legacy_credentials/me@example.com/adc.json": user,
    }
    home(files, CLOUDSDK_CONFIG="~/gcloud", GOOGLE_BASE_URL=logins.url)
    fields = run({"url": "gs://runs", "writes": False, "on_nodes": True}, islands=["gcp"])
    logins.seen.clear()
    assert notes(fields) == ""
    assert [line.endswith("Bearer google-hour") for line in logins.seen] == [True, True]
    assert ".config/gcloud/application_default_credentials.json" in head_gets(fields)[1]
    nodes = methods.for_nodes(fields)
    assert nodes["renew_s"] and "good-refresh" not in str(nodes)
    home({"gcloud/application_default_credentials.json": user | {"refresh_token": "revoked"}})
    assert "expired or was revoked" in refusal(methods.for_nodes, fields).what
    home({"key.json": {"type": "service_account"}}, GOOGLE_APPLICATION_CREDENTIALS="~/key.json")
    assert "GOOGLE_SERVICE_ACCOUNT_KEY" in methods.for_nodes(fields)["variables"]


def test_the_identity_of_a_google_machine_is_refused_for_nodes_of_other_clouds(home):
    home({".lambda_cloud/lambda_keys": "api_key = a"}, GCE_METADATA_HOST="127.0.0.1:1")
    fields = run(SNAPSHOTS | {"url": "gs://runs"}, head="", islands=["lambda"])
    assert "lambda has none" in refusal(methods.check, fields, False).what


def test_an_az_login_becomes_a_signature_for_each_container(home, logins):
    end = stamp(160)
    az = f'#!/bin/sh\necho "$@" >>"$0.calls"; echo "se={end}&sig=signed"\n'
    config = f"[storage]\naccount = lab\naccount_url = {logins.url}\n"
    folder = home({"az/azureProfile.json": "{}", "az/config": config, "bin/az": az})
    home({}, AZURE_CONFIG_DIR="~/az", PATH=f"~/bin:{os.environ['PATH']}")
    (folder / "bin/az").chmod(0o755)
    fields = run({"url": "az://rows", "writes": False, "on_nodes": True}, islands=["azure"])
    logins.seen.clear()
    assert notes(fields) == "" and end_of(fields, "azure") == login.seconds_of(end)
    assert ["sig=signed" in line for line in logins.seen] == [True, True]
    assert (
        "--account-name=lab --name=rows --permissions=rl " in (folder / "bin/az.calls").read_text()
    )
    assert set(head_gets(fields)[1]) == {".azure/azureProfile.json", ".azure/config"}
    home({}, AZURE_STORAGE_CONNECTION_STRING="AccountName=other;AccountKey=a2V5Cg==")
    assert methods.for_nodes(fields)["variables"]["AZURE_STORAGE_ACCOUNT_KEY"] == "a2V5Cg=="


@pytest.mark.parametrize(("head", "island"), [("aws", "nebius"), ("nebius", "ssh")])
def test_a_nebius_token_needs_max_hours_within_its_life(home, head, island):
    token = home({".nebius/NEBIUS_IAM_TOKEN.txt": "token"}) / ".nebius/NEBIUS_IAM_TOKEN.txt"
    os.utime(token, (0, time.time() - 4 * 3600))
    fields = run(head=head, islands=[island])
    for hours in (None, 8):
        error = refusal(methods.check, fields | {"hours": hours}, False)
        assert "service account" in error.hint and error.hint.endswith("--max-hours 7.4")
    assert notes(fields | {"hours": 7.4}) == ""
    token.unlink()
    home({}, NEBIUS_IAM_TOKEN="of-unknown-age")
    assert "it is unknown" in refusal(methods.check, fields | {"hours": 1}, False).what
    home({".nebius/credentials.json": "{}"})
    assert notes(fields) == "" and "of-unknown-age" not in str(head_gets(fields))


def test_the_profiles_of_the_nebius_cli_are_read(home):
    user = {"federation-endpoint": "auth.example", "federation-id": "f", "tenant-id": "tenant"}
    robot = {"service-account-id": "robot", "public-key-id": "key", "private-key": "PEM"}
    token = {"token": "cached", "expires_at": 2_000_000_000}
    home({".nebius/config.yaml": {"default": "me", "profiles": {"me": user, "robot": robot}}})
    home({".nebius/credentials.yaml": {"tokens": {"federation/auth.example/f/me": token}}})
    found = machines.LOGINS["nebius"]()
    assert found.expires == 2_000_000_000 and sorted(found.files.values()) == ["cached", "tenant"]
    home({}, NEBIUS_PROFILE="robot")
    (key,) = machines.LOGINS["nebius"]().files.values()
    assert json.loads(key)["subject-credentials"]["kid"] == "key"


@pytest.mark.parametrize(
    ("cloud", "files", "variables", "target"),
    [
        ("lambda", {".lambda_cloud/lambda_keys": "api_key = wanted"}, {}, "lambda_keys"),
        ("lambda", {}, {"LAMBDA_API_KEY": "wanted"}, "lambda_keys"),
        ("runpod", {".runpod/config.toml": '[default]\napi_key = "wanted"'}, {}, "config.toml"),
        ("runpod", {".runpod/config.toml": "apikey = 'wanted'"}, {}, "config.toml"),
        ("runpod", {}, {"RUNPOD_API_KEY": "wanted"}, "config.toml"),
        (
            "verda",
            {
                "v/config.yaml": {"auth": {"profile": "b"}},
                "v/credentials": "[a]\nverda_client_id = other\n[b]\nverda_client_id = wanted",
            },
            {"VERDA_HOME": "~/v"},
            "config.json",
        ),
    ],
)
def test_api_keys_reach_the_head_where_skypilot_reads_them(home, cloud, files, variables, target):
    home(files, **variables)
    ((name, text),) = head_gets(run(islands=[cloud]))[1].items()
    assert name.endswith(target) and "wanted" in text and "other" not in text
    assert notes(run(islands=[cloud])) == ""
    assert "needs its own" in notes(run(head="ssh", islands=[cloud]))
    assert head_gets(run(head="ssh", islands=[cloud]))[1] == {}


def test_only_the_active_profile_of_modal_travels(home):
    profile = '[{0}]\ntoken_id = "{0}-id"\ntoken_secret = "{0}-secret"\n'
    home({"m.toml": profile.format("other") + profile.format("used") + "active = true\n"})
    bridge = Bridge(dict(os.environ, MODAL_CONFIG_PATH=f"{Path.home()}/m.toml"), "credentials")
    answer = bridge.call("for_nodes", run=run(SNAPSHOTS | {"url": "modal://volume/a"}))
    bridge.close()
    assert answer["variables"]["MODAL_TOKEN_SECRET"] == "used-secret" and "other" not in str(answer)


def test_a_damaged_file_is_named_but_not_quoted(home):
    home({".verda/credentials": "verda_client_secret = opensesame"})
    error = refusal(methods.check, run(islands=["verda"]), False)
    assert ".verda/credentials" in error.what and "opensesame" not in error.text()


def test_the_head_gets_skypilots_settings_for_the_clouds_in_use(home):
    config = {
        "aws": {"vpc_name": "user", "use_internal_ips": False},
        "nebius": {"region_configs": {"eu-north1": {"project_id": "p"}}},
        "gcp": {"vpc_name": "unused"},
        "api_server": {"endpoint": "https://me:password@example.com"},
        "active_workspace": "team",
        "workspaces": {"team": {"nebius": {"tenant_id": "t", "credentials_file_path": "~/sa"}}},
    }
    home({"sky": config, "sa": "key", ".aws/credentials": WRITER}, SKYPILOT_GLOBAL_CONFIG="~/sky")
    Path(".sky.yaml").write_text("aws:\n  vpc_name: project\n")
    files = head_gets(run(islands=["aws", "nebius"]))[1]
    assert json.loads(files.pop(".sky/config.yaml")) == {
        "aws": {"vpc_name": "project", "use_internal_ips": False},
        "nebius": config["nebius"],
        "workspaces": {"default": {"nebius": {"tenant_id": "t"}}},
    }
    assert files == {".nebius/credentials.json": "key", ".nebius/NEBIUS_TENANT_ID.txt": "t"}
