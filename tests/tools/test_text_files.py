"""Every kind of file that users write means the same in each encoding that editors and PowerShell use."""

import pytest
import zmq.auth

import zmesh
from tests.tools.programs import run_here
from zmesh.base.config.settings import read_settings_file
from zmesh.base.sqlite.encryption import read_key_file
from zmesh.errors import ConfigurationError, KeystoreError, UsageError
from zmesh.gateway.raw_json import decoded, validated
from zmesh.patterns import Certificate
from zmesh.security.keystore import Keystore
from zmesh.tools.admin.policy import read_file
from zmesh.tools.commands.recordings import read_recording

POLICY = '# Küche\n[guests]\nroles = ["guest"]\nmay.offer = ["map"]\n'
KEYS = Certificate(b"0#$b&c<d>e(f)g=h*i?j[k]l{m}n!o^p/q%r@s:t", b"s" * 40)
PUBLIC = f'curve\n    public-key = "{KEYS.public.decode()}"\n'
SECRET = f'{PUBLIC}    secret-key = "{KEYS.secret.decode()}"\n'


@pytest.fixture(params=["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be", "utf-8"])
def save(request, tmp_path):
    """Saves a file as Windows does, with a byte order mark and CRLF, and returns its path."""

    def write(text, name="file"):
        (tmp_path / name).write_text("\ufeff" + text, encoding=request.param, newline="\r\n")
        return tmp_path / name

    return write


def test_settings_are_read(save):
    assert read_settings_file(str(save('zone = "Küche"\n'))) == {"zone": "Küche"}


def test_policy_is_converted_to_utf_8(save):
    assert read_file(save(POLICY)).decode().splitlines() == POLICY.splitlines()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_policy_keeps_its_line_endings_but_not_its_byte_order_mark(tmp_path, encoding):
    path = tmp_path / "policy.toml"
    path.write_text(POLICY, encoding=encoding, newline="\r\n")
    assert read_file(path) == POLICY.replace("\n", "\r\n").encode()


@pytest.mark.parametrize("data", [POLICY.encode("utf-16")[:-1], POLICY.encode("cp1252")], ids=["truncated", "cp1252"])
def test_policy_that_cannot_be_decoded_is_refused_with_the_remedy(tmp_path, data):
    (tmp_path / "policy.toml").write_bytes(data)
    with pytest.raises(ConfigurationError, match=r"save (it|the file) as UTF-8"):
        read_file(tmp_path / "policy.toml")


def test_storage_key_is_read(save, tmp_path):
    (tmp_path / "plain").write_bytes(b"5a" * 32)
    assert read_key_file(save("5a" * 32 + "\n")) == read_key_file(tmp_path / "plain")


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_recording_needs_no_byte_order_mark(encoding):
    (message,), _ = read_recording('\n{"group": "rooms", "payload": "Küche"}'.encode(encoding), "file")
    assert message.payload == "Küche"


def test_certificates_are_read(save, tmp_path):
    save(PUBLIC, "ann.key")
    assert Certificate.load(save(SECRET, "ann.key_secret")) == KEYS
    assert Certificate.load_allowed(tmp_path) == {KEYS.public: "ann"}


@pytest.mark.parametrize(
    "data",
    [
        f"# Küche\n# public-key = old\n{SECRET}".encode("cp1252"),
        SECRET.replace('"', "'").replace(" ", "\t").encode(),
        f"{SECRET}public-key = other\n".encode(),
    ],
    ids=["comments", "tabs and single quotes", "further key"],
)
def test_certificate_means_the_same_as_to_pyzmq(tmp_path, data):
    path = tmp_path / "ann.key_secret"
    path.write_bytes(data)
    assert Certificate.load(path) == Certificate(*zmq.auth.load_certificate(path)) == KEYS


def test_certificate_in_two_encodings_is_refused_with_the_remedy(tmp_path):
    path = tmp_path / "ann.key"
    path.write_bytes("# Ann\r\n".encode("utf-16") + PUBLIC.encode())
    with pytest.raises(KeystoreError, match="If it mixes two encodings, save it as UTF-8"):
        Certificate.load(path)
    run_here("zmesh", "init", home=tmp_path)
    assert (
        b"save it as UTF-8" in run_here("zmesh", "token", "lab", "--public-key-file", str(path), home=tmp_path).stderr
    )


@pytest.mark.parametrize("leftover", ["\ufeff", "\x1a"])
def test_joined_recordings_are_refused_with_the_character_between_them(leftover):
    line = '{"group": "rooms", "payload": "a"}\n'
    with pytest.raises(UsageError, match=r"line 2 of 'file' .* remove the invisible character '\\"):
        read_recording((line + leftover + line).encode(), "file")


def test_recovery_code_is_read_from_standard_input(save, tmp_path):
    run_here("zmesh", "init", home=tmp_path)
    keystore = Keystore(tmp_path, "default")
    saved = save(f"{keystore.recovery_code()}\n").read_bytes()
    (tmp_path / "default/authority/key.msgpack").unlink()
    restored = run_here("zmesh", "authority", "restore", "-", home=tmp_path, stdin=saved)
    assert (restored.returncode, restored.stderr) == (0, b"")
    assert keystore.has_authority()


def test_json_is_read(save):
    saved = save('{"room": "Küche"}\n').read_bytes()
    assert zmesh.unpack(saved, dict[str, str]) == {"room": "Küche"}
    assert decoded(validated(saved)) == {"room": "Küche"}


def test_token_takes_a_public_certificate_and_refuses_a_secret_one(save, tmp_path):
    run_here("zmesh", "init", home=tmp_path)
    command = ("zmesh", "token", "lab", "--public-key-file")
    assert b"contains a secret key" in run_here(*command, str(save(SECRET)), home=tmp_path).stderr
    assert KEYS.public in run_here(*command, str(save(PUBLIC)), home=tmp_path).stdout
