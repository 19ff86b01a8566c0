"""Backups to Azurite, Microsoft's emulator of Azure Storage, on loopback and with static credentials."""

import base64
import contextlib
import hmac
import http.client
import os
import random
import shutil
import subprocess
from pathlib import Path
from urllib.parse import urlencode

import pytest

import nokv
from nokv.backup.create import create_from_database
from nokv.backup.objects import ObjectStorage
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.local.cluster import free_ports
from tests.support.waiting import until

pytestmark = [pytest.mark.long(ci=True), pytest.mark.e2e]

KEY = base64.b64encode(b"the key of this test").decode()
ACCOUNTS = ("west", "east")


def signature(account):
    """Return a shared access signature that allows everything in the account."""
    fields = {"sp": "rwdlac", "ss": "b", "srt": "sco", "st": "", "se": "2999-01-01T00:00:00Z"}
    fields |= {"sip": "", "spr": "", "sv": "2019-12-12"}
    signed = "".join(f"{line}\n" for line in (account, *fields.values()))
    fields["sig"] = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed.encode(), "sha256")).decode()
    return urlencode({name: value for name, value in fields.items() if value})


def create_container(port, account):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as link:
        link.request("PUT", f"/{account}/backups?restype=container&{signature(account)}")
        assert link.getresponse().status == 201


@pytest.fixture(scope="module")
def azurite(tmp_path_factory):
    program = Path(os.environ.get("NODE_PATH", "."), ".bin", "azurite-blob")
    if not program.exists():
        pytest.skip("needs Azurite in NODE_PATH")
    folder, (port,) = tmp_path_factory.mktemp("azurite"), free_ports(1)
    env = {"PATH": os.environ["PATH"], "HOME": str(folder)}
    env["AZURITE_ACCOUNTS"] = ";".join(f"{account}:{KEY}" for account in ACCOUNTS)
    words = [program, "--blobHost", "127.0.0.1", "--blobPort", str(port), "--location", folder]
    words += ["--disableTelemetry", "--skipApiVersionCheck", "--silent"]
    with open(folder / "log", "wb") as log:
        server = subprocess.Popen(words, env=env, cwd=folder, stdout=log, stderr=log)

    def is_ready():
        assert server.poll() is None, (folder / "log").read_text()[-2000:]
        return "successfully listens" in (folder / "log").read_text()

    try:
        until(is_ready, "Azurite is ready")
        for account in ACCOUNTS:
            create_container(port, account)
        yield f"http://127.0.0.1:{port}"
    finally:
        server.kill()
        server.wait()
        shutil.rmtree(folder)


@pytest.fixture(autouse=True)
def own_settings(monkeypatch, azurite):
    """Remove the machine's settings. Should a credential be ignored, the request for a token stays on loopback."""
    for name in [name for name in os.environ if name.startswith("AZURE_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name in ("AZURE_MSI_ENDPOINT", "IDENTITY_ENDPOINT"):
        monkeypatch.setenv(name, azurite)


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path / "db") as db:
        db.put_many({b"%03d" % n: random.Random(n).randbytes(100) for n in range(100)})
        yield db


def rows(directory):
    with nokv.open(directory, read_only=True) as db:
        return dict(db.scan())


@pytest.mark.parametrize("way", ["key", "signature", "connection", "connection-signature", "obstore"])
def test_each_way_to_give_credentials(azurite, db, tmp_path, monkeypatch, way):
    endpoint = f"{azurite}/west"
    variables = {
        "key": {"ACCOUNT": "west", "KEY": KEY},
        "signature": {"ACCOUNT": "west", "SAS_TOKEN": signature("west")},
        "connection": {"CONNECTION_STRING": f"AccountName=west;AccountKey={KEY};BlobEndpoint={endpoint};"},
        "connection-signature": {
            "CONNECTION_STRING": f"BlobEndpoint={endpoint};SharedAccessSignature={signature('west')}"
        },
        "obstore": {"ACCOUNT_NAME": "west", "ACCOUNT_KEY": KEY},
    }
    for name, value in variables[way].items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    url = f"az://backups/{way}?endpoint={endpoint}"
    first = create_from_database(db, url).backup
    db.put(b"new", b"1")
    second = create_from_database(db, url).backup
    assert second.runs == 2 and verify(url).whole == [first.id, second.id]
    third = create_from_database(db, url, full=True).backup
    if "signature" in way:  # Azurite does not implement batch deletes with the signature of an account
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", KEY)
    assert prune(url, keep_last=1).freed_bytes
    assert {stored.path.partition("/")[0] for stored in ObjectStorage(url).list()} == {third.id}
    restore(url, tmp_path / "again")
    assert rows(tmp_path / "again") == dict(db.scan())


def test_a_partial_replica_in_another_account(azurite, db, tmp_path, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_KEY", KEY)
    west, east = (ObjectStorage(f"az://backups/shop?account_name={one}&endpoint={azurite}/{one}") for one in ACCOUNTS)
    before, older = dict(db.scan()), create_from_database(db, west).backup
    db.put(b"large", random.Random(1).randbytes(9 << 20))  # its table is read in two pieces
    late = create_from_database(db, west).backup.id + "/run01-000001.sst"

    def replicate(path):
        east.write(path, b"".join(west.read(path)), private=True)

    for path in {stored.path for stored in west.list()} - {late}:
        replicate(path)
    with pytest.raises(nokv.Corruption) as refused:
        restore(east, tmp_path / "older")
    assert f"--backup {older.id}" in refused.value.hint
    restore(east, tmp_path / "older", older.id)
    replicate(late)
    restore(east, tmp_path / "newest")
    assert (rows(tmp_path / "older"), rows(tmp_path / "newest")) == (before, dict(db.scan()))


def test_mistakes_name_their_cause(azurite, db, monkeypatch):
    options = f"?account_name=west&endpoint={azurite}/west"
    monkeypatch.setenv("AZURE_STORAGE_KEY", KEY)
    with pytest.raises(nokv.NotFound, match="does not exist"):
        create_from_database(db, f"az://missing/shop{options}")
    monkeypatch.setenv("AZURE_STORAGE_KEY", base64.b64encode(b"another key").decode())
    with pytest.raises(nokv.NotAllowed, match="Authorization"):
        create_from_database(db, f"az://backups/shop{options}")
