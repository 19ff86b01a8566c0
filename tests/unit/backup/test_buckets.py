"""Backups to a stand-in for S3: lost requests, archived objects, settings and mistakes."""

import hashlib
import json
import random
import shlex
import signal
import ssl
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import obstore.store
import pytest

import nokv
from nokv.backup import objects
from nokv.backup.aws import s3_settings
from nokv.backup.azure import azure_settings
from nokv.backup.create import create_from_open_directory
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.backup.storage import Archived
from tests.e2e.helpers.commands import call, ok
from tests.support.bucket import own_aws_settings, stand_in
from tests.support.waiting import until

ASSUMED = (
    "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>%s</AccessKeyId><SecretAccessKey>s</SecretAccessKey>"
    "<SessionToken>t</SessionToken><Expiration>%s</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"
)


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    own_aws_settings(monkeypatch, tmp_path)
    monkeypatch.setattr(objects, "PAUSES_S", (0, 0))
    monkeypatch.setattr(objects, "QUICK_RETRIES", 0)
    with stand_in() as server:
        yield server


@pytest.fixture
def data(tmp_path):
    with nokv.open(tmp_path / "data") as db:
        db.put_many({b"%03d" % n: random.Random(n).randbytes(100) for n in range(100)})
    return tmp_path / "data"


def changed(data, value):
    with nokv.open(data) as db:
        db.put(b"count", b"%d" % value)
    return data


def check_restore(url, data):
    restore(url, data.parent / "again")
    assert ok("digest", "--workdir", data.parent / "again") == ok("digest", "--workdir", data)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("fault", ["cut", "unavailable"])
def test_every_request_is_repeated(bucket, data, fault):
    failed, methods = set(), set()

    def fail_every_other(request):
        methods.add(request.command)
        name = request.command, request.path, request.headers.get("Range")
        failed.symmetric_difference_update([name])
        if name not in failed:
            return False
        request.close_connection = True
        return fault == "cut" or request.refuse(503, "SlowDown")

    bucket.fault = fail_every_other
    ids = [create_from_open_directory(changed(data, n), bucket.url).backup.id for n in range(2)]
    assert "DELETE" not in methods
    assert prune(bucket.url, keep_last=1).removed == ids[:1] and methods == {"GET", "PUT", "DELETE"}
    check_restore(bucket.url, data)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("method", "ending"), [("PUT", "COMMITTED"), ("GET", ".sst"), ("GET", "/backups")])
def test_a_request_without_an_answer_is_repeated(bucket, data, monkeypatch, method, ending):
    monkeypatch.setattr(objects, "TIMEOUTS_S", (0.3, 30.0))
    lost = []

    def lose_one(request):
        if not lost and request.command == method and request.key.rstrip("/").endswith(ending):
            lost.append(request.key)
            return bucket.over.wait()
        return False

    bucket.fault = lose_one
    create_from_open_directory(data, bucket.url)
    assert lost
    check_restore(bucket.url, data)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("ending", [".sst", ".keys", ""])
def test_archived_objects_are_stored_again(bucket, data, ending):
    ids = [create_from_open_directory(changed(data, n), bucket.url).backup.id for n in range(2)]
    archived = {key for key in bucket.objects if key.endswith(ending)}
    bucket.fault = lambda r: r.command == "GET" and r.key in archived and r.refuse(403, "InvalidObjectState")
    if ending == ".sst":
        with pytest.raises(Archived, match="archived"):
            restore(bucket.url, data.parent / "again")
    newest = create_from_open_directory(data, bucket.url).backup.id
    found = verify(bucket.url)
    assert (found.whole, found.damaged, list(found.archived)) == ([newest], {}, ids)
    assert prune(bucket.url, keep_last=1, remove=ids[1:]).kept == [newest]
    assert any(key.endswith(f"{ids[0]}/run00-000001.sst") for key in bucket.objects) == (ending == "")
    check_restore(bucket.url, data)


def test_an_object_that_may_no_longer_be_read_is_stored_again(bucket, data):
    create_from_open_directory(data, bucket.url)
    closed = {key for key in bucket.objects if key.endswith(".sst")}
    bucket.fault = lambda request: request.key in closed and request.refuse(403, "AccessDenied")
    create_from_open_directory(data, bucket.url)
    check_restore(bucket.url, data)


def test_an_empty_object_is_damage(bucket, data):
    made = create_from_open_directory(data, bucket.url).backup
    bucket.objects[f"/backups/nokv/{made.id}/BACKUP.json"] = b""
    assert list(verify(bucket.url).damaged) == [made.id]


def test_an_object_that_was_overwritten_is_not_built_upon(bucket, data):
    create_from_open_directory(data, bucket.url)
    (table,) = [key for key in bucket.objects if key.endswith(".sst")]
    bucket.objects[table] = bytes(len(bucket.objects[table]))
    create_from_open_directory(data, bucket.url)
    check_restore(bucket.url, data)


@pytest.mark.sample(1)
@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
def test_the_endpoint_in_the_url_wins(bucket, data, monkeypatch, variable):
    with stand_in() as other:
        monkeypatch.setenv(variable, other.endpoint)
        create_from_open_directory(data, bucket.url)
        assert bucket.objects and not other.objects


def test_a_path_means_what_it_did_in_earlier_releases(bucket):
    for path in ("", "/a b/c", "/a%20b", "/ä+[1]~*", "/a%2520b"):
        options = {"endpoint": bucket.endpoint, "access_key_id": "test", "secret_access_key": "test"}
        obstore.store.from_url(f"s3://backups{path}", client_options={"allow_http": True}, **options).put("x", b"old")
        assert b"".join(objects.ObjectStorage(f"s3://backups{path}", options).read("x")) == b"old"


def test_the_order_of_settings(tmp_path, monkeypatch):
    """Only the settings are computed here. No request is sent."""
    own_aws_settings(monkeypatch, tmp_path)
    (tmp_path / "config").write_text(
        "[default]\nregion = r0\n[profile a]\nregion = r1\nservices = own\n[profile bare]\nregion = x\n"
        "[services own]\ns3 =\n  endpoint_url = http://127.0.0.1:1\n"
    )
    (tmp_path / "secrets").write_text("[a]\naws_access_key_id = from-a\naws_secret_access_key = 100%\n")
    files = {"AWS_CONFIG_FILE": str(tmp_path / "config"), "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "secrets")}
    keys = {"AWS_ACCESS_KEY_ID": "from-variables", "AWS_SECRET_ACCESS_KEY": "s", "AWS_SESSION_TOKEN": "t"}

    def seen(options, **variables):
        with monkeypatch.context() as environment:
            for name, value in (dict.fromkeys(keys, "") | files | variables).items():
                environment.setenv(name, value)
            found = s3_settings(options)
            credentials = found.credentials() if found.credentials else {}
        return found.endpoint[-1:], found.config["region"], credentials.get("access_key_id"), credentials.get("token")

    assert seen({}, AWS_SKIP_SIGNATURE="true") == ("", "r0", None, None)
    assert seen({}, AWS_PROFILE="", **keys) == ("", "r0", "from-variables", "t")
    assert seen({}, AWS_PROFILE="a") == seen({"profile": "a"}, **keys) == ("1", "r1", "from-a", None)
    endpoints = {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:2", "AWS_ENDPOINT_URL": "http://127.0.0.1:3"}
    assert seen({}, AWS_PROFILE="a", AWS_REGION="r2", **endpoints, **keys) == ("2", "r2", "from-variables", "t")
    for variables, says in (
        ({"AWS_PROFILE": "missing"}, "no profile"),
        ({"AWS_PROFILE": "bare"}, "has no credentials"),
        ({}, "no credentials"),
        ({"AWS_ACCESS_KEY_ID": "alone"}, "only one"),
        (keys | {"AWS_SESSION_TOKEN": "t\n"}, "line break"),
        ({"AWS_REGION": "eu west"}, "region"),
        ({"AWS_CA_BUNDLE": str(tmp_path / "missing")}, "cannot be read"),
        ({"AWS_CA_BUNDLE": str(tmp_path / "config")}, "no certificate"),
    ):
        with pytest.raises(nokv.UsageError, match=says):
            seen({}, **variables)


@pytest.mark.sample(1)
@pytest.mark.parametrize("has_profile", [False, True])
@pytest.mark.parametrize("token", ["AWS_CONTAINER_AUTHORIZATION_TOKEN", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"])
def test_requests_are_signed_as_boto3_would_sign_them(bucket, data, tmp_path, monkeypatch, token, has_profile):
    if has_profile:
        (tmp_path / "aws-credentials").write_text("[default]\naws_access_key_id = profile\naws_secret_access_key = s\n")
    (tmp_path / "token").write_text("t")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "")
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", bucket.endpoint)  # obstore's name for the service of an instance
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{bucket.endpoint}/container/role")
    monkeypatch.setenv(token, str(tmp_path / "token"))
    signers = set()

    def answer(request):
        if not request.path.endswith("/container/role"):
            signers.add(request.headers.get("Authorization", "").partition("Credential=")[2].partition("/")[0])
            return False
        role = {"AccessKeyId": "role", "SecretAccessKey": "s", "Token": "t", "Expiration": "2999-01-01T00:00:00Z"}
        request.reply(200, json.dumps(role).encode())
        return True

    bucket.fault = answer
    create_from_open_directory(data, bucket.url)
    assert signers == {"profile" if has_profile else "role"}


def test_the_order_of_azures_settings():
    """Only the settings are computed here. No request is sent."""

    def seen(options=(), **variables):
        return azure_settings(dict(options), {f"AZURE_STORAGE_{name}": text for name, text in variables.items()}).config

    plain = {"ACCOUNT": "a", "KEY": "ka=="}
    connection = {
        "CONNECTION_STRING": "DefaultEndpointsProtocol=https;AccountName=c;AccountKey=kc==;EndpointSuffix=test"
    }
    assert seen(**plain) == seen({"account_name": "a"}, KEY="ka==") == {"account_name": "a", "account_key": "ka=="}
    assert seen(**plain, **connection) == {
        "account_name": "c",
        "account_key": "kc==",
        "endpoint": "https://c.blob.test",
    }
    assert seen({"account_name": "a"}, **plain, **connection) == seen(**plain)
    assert (
        seen({"account_name": "b"}, **plain, **connection) == seen(ACCOUNT_NAME="b", **plain) == {"account_name": "b"}
    )
    assert seen(SAS_TOKEN="sig=1", **plain) == seen(ACCOUNT_KEY="k", **plain) == {"account_name": "a"}
    assert seen(CONNECTION_STRING="BlobEndpoint=https://s.blob.test/;SharedAccessSignature=?sv=1&sig=2") == {
        "account_name": "s",
        "endpoint": "https://s.blob.test",
        "sas_key": "sv=1&sig=2",
    }
    assert seen(CONNECTION_STRING="UseDevelopmentStorage=true")["use_emulator"]
    for variables in ({}, {"CONNECTION_STRING": "hidden"}, {"CONNECTION_STRING": "AccountKey=hidden"}):
        with pytest.raises(nokv.UsageError) as refused:
            seen(**variables)
        assert "AZURE_STORAGE_" in (said := f"{refused.value} {refused.value.hint}") and "hidden" not in said
    hint = azure_settings({"account_name": "a"}, {}).login_hint
    failure = objects._translate(
        OSError("Generic MicrosoftAzure error: Error performing token request"), "az://a", hint
    )
    assert isinstance(failure, nokv.NotAllowed) and "AZURE_STORAGE_KEY" in failure.hint


def test_credentials_from_a_process(bucket, data, tmp_path):
    answer = {"Version": 1, "AccessKeyId": "asked", "SecretAccessKey": "s", "Expiration": "2999-01-01T00:00:00Z"}
    (tmp_path / "aws-config").write_text(
        f"[profile good]\ncredential_process = echo {shlex.quote(json.dumps(answer))}\n"
        "[profile bad]\ncredential_process = false\n"
    )
    bucket.fault = lambda r: "Credential=asked/" not in r.headers["Authorization"] and r.refuse(403, "AccessDenied")
    create_from_open_directory(data, f"{bucket.url}&profile=good")
    with pytest.raises(nokv.NotAllowed, match="profile bad gives no credentials"):
        create_from_open_directory(data, f"{bucket.url}&profile=bad")


def test_a_role_is_assumed_and_renewed_before_it_expires(bucket, data, tmp_path, monkeypatch):
    (tmp_path / "aws-config").write_text(
        "[profile base]\naws_access_key_id = base\naws_secret_access_key = s\n"
        "[profile role]\nrole_arn = arn:aws:iam::123456789012:role/backup\nsource_profile = base\nregion = r1\n"
    )
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", bucket.endpoint)
    issued, used = [], set()

    def answer(request):
        key, *_ = request.headers["Authorization"].partition("Credential=")[2].split("/")
        if request.command != "POST":
            used.add(key)
            return False
        assert key == "base"
        issued.append(f"assumed-{len(issued)}")
        life = timedelta(minutes=1) if len(issued) < 3 else timedelta(hours=1)
        request.reply(200, (ASSUMED % (issued[-1], (datetime.now(UTC) + life).isoformat())).encode())
        return True

    bucket.fault = answer
    create_from_open_directory(data, f"{bucket.url}&profile=role")
    assert len(issued) == 3 and issued[-1] in used and used <= set(issued)


@pytest.mark.long(ci=True)
def test_single_sign_on(bucket, data, tmp_path, monkeypatch):
    (tmp_path / "aws-config").write_text(
        "[profile work]\nsso_session = firm\nsso_account_id = 123456789012\nsso_role_name = backup\n"
        f"[sso-session firm]\nsso_region = r1\nsso_start_url = {bucket.endpoint}/start\n"
    )
    monkeypatch.setenv("HOME", str(tmp_path))  # botocore finds the cache of tokens when it is imported.
    monkeypatch.setenv("AWS_ENDPOINT_URL", bucket.endpoint)

    def answer(request):
        if not request.key.endswith("/federation/credentials"):
            return "Credential=signed-on/" not in request.headers["Authorization"] and request.refuse(403, "Denied")
        assert request.headers["x-amz-sso_bearer_token"] == "bearer"
        keys = {"accessKeyId": "signed-on", "secretAccessKey": "s", "sessionToken": "t", "expiration": 4 * 10**12}
        request.reply(200, json.dumps({"roleCredentials": keys}).encode())
        return True

    bucket.fault = answer
    command = (sys.executable, "-m", "nokv.cli", "backup", "create", f"{bucket.url}&profile=work", "--db", data)
    refused = subprocess.run(command, capture_output=True, text=True)
    assert refused.returncode == nokv.NotAllowed.exit_code and "aws sso login" in refused.stderr
    (cache := tmp_path / ".aws/sso/cache").mkdir(parents=True)
    token = {"accessToken": "bearer", "expiresAt": "2999-01-01T00:00:00Z"}
    (cache / f"{hashlib.sha1(b'firm').hexdigest()}.json").write_text(json.dumps(token))
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_a_malformed_file_of_credentials_is_not_quoted(tmp_path, monkeypatch):
    own_aws_settings(monkeypatch, tmp_path)
    (tmp_path / "aws-credentials").write_text("aws_secret_access_key = hush\n")
    with pytest.raises(nokv.UsageError, match="aws-credentials is malformed") as caught:
        s3_settings({"profile": "a"})
    assert "hush" not in str(caught.value)


@pytest.mark.long(ci=True)
def test_a_private_authority(bucket, data, tmp_path, monkeypatch):
    ok("cert", "init", tmp_path / "ca")
    ok("cert", "issue", tmp_path / "ca", "node", "--host", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "ca/node/tls.crt", tmp_path / "ca/node/tls.key")
    with stand_in(context) as server:
        with pytest.raises(nokv.errors.NotTrusted, match="certificate"):
            create_from_open_directory(data, server.url)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca/node/ca.crt"))
        create_from_open_directory(data, server.url)
        check_restore(server.url, data)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("status", "code", "says"),
    [
        (404, "NoSuchBucket", "bucket of s3://backups/nokv does not exist"),
        (403, "SignatureDoesNotMatch", "secret access key"),
        (403, "RequestTimeTooSkewed", "clock"),
        (301, "PermanentRedirect", "region"),
        (400, "InvalidRequest", "InvalidRequest"),
        (500, "InternalError", "InternalError"),
    ],
)
def test_a_refusal_names_its_cause(bucket, data, status, code, says):
    bucket.fault = lambda request: request.refuse(status, code)
    for words in (["list", bucket.url], ["create", bucket.url, "--workdir", data]):
        done = call("backup", *words)
        assert done.returncode and says in done.stderr and len(done.stderr.splitlines()) <= 3, done.stderr


def test_a_wrong_endpoint_names_its_cause(bucket):
    here = bucket.endpoint.removeprefix("http://")
    with stand_in() as closed:
        pass
    for endpoint, says in (
        (here, "not a URL"),
        (f"http://me:hidden@{here}", "not a URL"),
        (f"http://{here}00", "not a URL"),
        (closed.endpoint, "refused"),
    ):
        done = call("backup", "list", f"s3://backups/nokv?endpoint={endpoint}")
        assert done.returncode and says in done.stderr and "hidden" not in done.stderr, done.stderr


@pytest.mark.long(ci=True)
def test_a_forked_child_gets_an_error(bucket, data):
    program = (
        "import os, sys; from nokv.backup.catalog import newest; from nokv.errors import Forked\n"
        "newest(sys.argv[1])\n"
        "if os.fork(): sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))\n"
        "try: newest(sys.argv[1])\n"
        "except Forked: os._exit(7)"
    )
    assert subprocess.run([sys.executable, "-c", program, bucket.url], check=False).returncode == 7


IN_A_FINALIZER = """
import signal, weakref
from nokv.backup.upload import Upload
from nokv.cli.main import main
add, Upload.add = Upload.add, lambda *args: add(*args) or weakref.finalize(set(), signal.raise_signal, signal.SIGTERM)
main()
"""


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("in_a_finalizer", [False, True])
def test_sigterm_ends_a_stalled_upload(bucket, data, in_a_finalizer):
    """Each thread of an upload leaves a weak reference, in whose callback the handler may happen to run."""
    stalled = threading.Event()
    bucket.fault = lambda request: request.key.endswith(".sst") and (stalled.set() or bucket.over.wait())
    program = ["-c", IN_A_FINALIZER] if in_a_finalizer else ["-m", "nokv.cli"]
    with subprocess.Popen([sys.executable, *program, "backup", "create", bucket.url, "--db", data]) as process:
        try:
            if not in_a_finalizer:
                until(lambda: stalled.is_set() or process.poll() is not None, "the upload stalls")
                process.terminate()
            assert process.wait(60) == -signal.SIGTERM  # the request and its repetitions would wait for minutes
        finally:
            process.kill()
    assert len(prune(bucket.url, keep_last=1).removed) == 1 and not bucket.objects


@pytest.mark.parametrize("ending", ["STARTED", ".sst"])
def test_a_signal_that_another_thread_receives_ends_the_wait(bucket, data, monkeypatch, ending):
    monkeypatch.setattr("nokv.backup.upload.CLEANUP_S", 0)
    monkeypatch.setattr(objects, "TIMEOUTS_S", (3000.0,))
    monkeypatch.setattr(objects, "START_TIMEOUT_S", 3000.0)
    bucket.fault = lambda r: r.key.endswith(ending) and (signal.raise_signal(signal.SIGINT) or bucket.over.wait())
    with pytest.raises(KeyboardInterrupt):
        create_from_open_directory(data, bucket.url)
