"""``zmesh token`` and related commands, which manage access to this machine's gateways.

A token is either a bearer secret for the HTTP gateway, or a CURVE key for the ZeroMQ gateway (``Token.is_key``). Tokens
are stored in this machine's files, so in a shell the ``*_on_disk`` functions do all the work. The async functions serve
the same commands at a node's prompt.

A command's parameters are named after its flags: ``valid`` is the token's lifetime in seconds, ``role`` lists its
policy roles, and ``may`` lists the permissions to which it is restricted.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zmesh.base.config import NetworkConfig, user_path
from zmesh.base.model import now_ms
from zmesh.base.text_files import decode_text, normalize_newlines
from zmesh.errors import ConfigurationError, KeystoreError, UsageError
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    Argument,
    ClientSettings,
    Reports,
    disk_command,
    keystore_of,
    network_command,
    seconds,
)
from zmesh.tools.framework.output import clock_time, table, warning_reports

if TYPE_CHECKING:
    from zmesh.security.tokens import Token, Tokens

VALID_S: Final = 30 * 24 * 3600.0
REPEATED: Final = {"action": "append", "default": []}
MAX_CERTIFICATE_BYTES: Final = 64 * 1024
# The certificates of czmq, pyzmq and JeroMQ have this line (ZeroMQ RFC 4).
PUBLIC_KEY_LINE: Final = re.compile(r"""^\s*public-key\s*=\s*["']?([^\s"']+)""", re.MULTILINE)
SECRET_KEY_LINE: Final = re.compile(r"^\s*(secret-key|(export )?CURVE_SECRETKEY)\s*=", re.MULTILINE)
SHELL_SYNTAX: Final = re.compile(r"[$&<>()]")

NAME: Final = Argument("name", "the token's name, as listed by 'zmesh tokens'", "NAME")
OWN_KEY: Final = (
    Argument("--public-key", "register this CURVE public key (Z85) of a program that has its own key pair", "KEY"),
    Argument(
        "--public-key-file",
        "register the key in this public certificate of czmq or pyzmq",
        "FILE",
        user_path,
        {"dest": "public_key"},
    ),
)
KEY_FORMAT: Final = Argument(
    "--format",
    "how to print CURVE keys: 'shell' (default), or 'env' for systemd's EnvironmentFile and 'docker run --env-file'",
    options={"choices": ("shell", "env"), "dest": "key_format"},
)


def make_on_disk(
    settings: ClientSettings,
    name: str | None,
    valid: float,
    role: Sequence[str],
    may: Sequence[str],
    curve: bool = False,
    public_key: str | Path | None = None,
    key_format: str | None = None,
    owner: str | None = None,
) -> list[Report]:
    """Create a token. Only the token goes to standard output, for scripts; its usage goes to standard error."""
    key = _public_key(public_key)
    return _create_token(
        settings.network_config(),
        name,
        valid,
        role,
        may,
        curve=curve,
        public_key=key,
        key_format=key_format,
        owner=owner,
    )


def _create_token(
    config: NetworkConfig,
    name: str | None = None,
    valid: float = VALID_S,
    role: Sequence[str] = (),
    may: Sequence[str] = (),
    *,
    curve: bool = False,
    public_key: str | None = None,
    key_format: str | None = None,
    owner: str | None = None,
) -> list[Report]:
    from zmesh.security.ca.inventory import check_new_roles, token_role_warnings

    tokens = _tokens(config)
    rulings = keystore_of(config).rulings()
    check_new_roles(role, rulings, otherwise="restrict the token with --may, which needs no policy")
    warnings = warning_reports(token_role_warnings(role, rulings))
    server_key = _server_key(tokens, key_format, is_key=curve or public_key is not None)
    if public_key is not None:
        secret = ""
        token = tokens.register_key(public_key, name, now_ms(), valid, role, may, owner)
    elif curve:
        secret, token = tokens.make_key(name, now_ms(), valid, role, may, owner)
    else:
        secret, token = tokens.make(name, now_ms(), valid, role, may, owner)
    return [*_new_token_reports(config, token, secret, server_key, key_format, notes=()), *warnings]


def _public_key(given: str | Path | None) -> str | None:
    """Return the key that the user has passed, or that is in the certificate file."""
    if not isinstance(given, Path):
        return given
    try:
        # A running node may execute the command, and must not wait for a pipe.
        if not given.is_file() or given.stat().st_size > MAX_CERTIFICATE_BYTES:
            raise UsageError(f"there is no certificate file {given}")
        data = given.read_bytes()
    except OSError as error:
        raise UsageError(f"cannot read {given}: {error.strerror}") from None
    text = normalize_newlines(decode_text(data, errors="replace"))
    if SECRET_KEY_LINE.search(text):
        raise UsageError(
            f"{given} contains a secret key, which only the program should have: pass the public certificate, whose "
            "name does not end in _secret, or the public key with --public-key"
        )
    keys: list[str] = PUBLIC_KEY_LINE.findall(text)
    if len(keys) != 1:
        raise UsageError(
            f"{given} is not a public certificate of czmq or pyzmq, which has one line 'public-key = ...'. If it mixes "
            "two encodings, save it as UTF-8"
        )
    return keys[0]


def _server_key(tokens: Tokens, key_format: str | None, *, is_key: bool) -> str:
    """Return the gateway's public CURVE key, or "" for a bearer token.

    Call this function before storing the token. If it failed afterwards, the token's secret would never be shown.
    """
    if key_format is not None and not is_key:
        raise UsageError("--format applies only to CURVE keys, and this is a bearer token")
    if not is_key:
        return ""
    public_key, _ = tokens.server_keys()
    return public_key.decode()


def _new_token_reports(
    config: NetworkConfig, token: Token, secret: str, server_key: str, key_format: str | None, notes: Sequence[str]
) -> list[Report]:
    """Report a new or renewed token. A registered key has no ``secret``."""
    once = ", and will not be shown again" if secret else ""
    lines = [f"the token {token.name!r} is valid until {clock_time(token.expires_ms)}{once}", *notes]
    if token.is_key:
        return _curve_key_reports(token, secret, server_key, key_format, lines)
    url = next(iter(keystore_of(config).gateways()), None)
    if url is not None:
        lines += [
            f"in a browser:  {url}/#{secret}",
            f"in a shell:    curl -H 'Authorization: Bearer {secret}' {url}/v1/nodes",
        ]
    return [Report("token", [secret], {"token": secret, **_fields(token)}), Report("", lines, beside_output=True)]


def _curve_key_reports(
    token: Token, secret: str, server_key: str, key_format: str | None, lines: Sequence[str]
) -> list[Report]:
    """Report CURVE keys as variables such as ``CURVE_SERVERKEY``, followed by the explanatory ``lines``."""
    # For a CURVE token, ``digest`` holds the public key itself.
    keys = {"server_key": server_key, "public_key": token.digest.decode()}
    if secret:
        keys["secret_key"] = secret
    # Docker would take quotes as part of the value, and neither Docker nor systemd knows ``export``.
    form = "CURVE_{}={}" if key_format == "env" else "export CURVE_{}='{}'"
    variables = [form.format(field.replace("_", "").upper(), key) for field, key in keys.items()]
    reports = [Report("token", variables, keys | _fields(token)), Report("", lines, beside_output=True)]
    if key_format == "env" and SHELL_SYNTAX.search("".join(keys.values())):
        reports += warning_reports(
            ["a key contains one of $&<>(): a shell or Docker Compose needs it in single quotes"]
        )
    if key_format == "env" and "#" in "".join(keys.values()):
        reports += warning_reports(["'node --env-file' ends a key at its #: for Node.js, use --format shell"])
    return reports


@network_command(
    "token",
    "create an API token for this machine's gateways",
    Argument("name", "a name that identifies the token, such as that of its user", "NAME", str, {"nargs": "?"}),
    Argument(
        "--valid", "how long the token is valid: 600, 2h, 7d (default: 30d)", "SECONDS", seconds, {"default": VALID_S}
    ),
    Argument(
        "--role",
        "give the token the permissions of this policy role, such as guest; may be repeated",
        "ROLE",
        str,
        REPEATED,
    ),
    Argument(
        "--may",
        "restrict the token to this permission, such as 'ask summarize' (call that function) or 'read >' (read all "
        "keys); may be repeated",
        "'ACT WHAT'",
        str,
        REPEATED,
    ),
    Argument(
        "--owner",
        "share the jobs of a token with the same name, such as one at another gateway; 'zmesh tokens --json' shows its "
        "owner",
        "OWNER",
    ),
    Argument(
        "--curve",
        "create CURVE keys for a client of 'zmesh-node --zmq', and print them as shell variables",
        options={"action": "store_true"},
    ),
    OWN_KEY,
    KEY_FORMAT,
    on_disk=make_on_disk,
)
async def make_token(context: CommandContext, name: str | None = None) -> Reports:
    """Create a token at a node's prompt. The token has the same rights as this machine."""
    for report in await asyncio.to_thread(_create_token, context.config, name):
        yield report


@disk_command(
    "renew-token",
    "give an API token a new secret; it keeps its name, permissions and jobs",
    NAME,
    Argument("--valid", "how long the new secret is valid (default: as long as the previous one)", "SECONDS", seconds),
    Argument("--overlap", "how long the previous secret stays valid (default: until it expires)", "SECONDS", seconds),
    OWN_KEY,
    KEY_FORMAT,
)
def renew_token(
    settings: ClientSettings,
    name: str,
    valid: float | None,
    overlap: float | None,
    public_key: str | Path | None,
    key_format: str | None,
) -> list[Report]:
    config = settings.network_config()
    tokens = _tokens(config)
    is_bearer = any(each.name == name and not each.is_key for each in tokens.known().values())
    server_key = _server_key(tokens, key_format, is_key=not is_bearer)
    secret, token = tokens.renew(name, now_ms(), valid, overlap_s=overlap, public_key=_public_key(public_key))
    notes = [
        f"its previous secret stays valid until {clock_time(each.expires_ms)}"
        for each in tokens.all(now_ms())
        if each.name == name and each != token
    ]
    return _new_token_reports(config, token, secret, server_key, key_format, notes)


def list_on_disk(settings: ClientSettings, every: bool = False) -> list[Report]:
    return _list(settings.network_config(), every=every)


def _list(config: NetworkConfig, *, every: bool = False) -> list[Report]:
    """List each token with its latest secret, even if expired, and with earlier secrets that are still valid."""
    known = _tokens(config).known().values()
    latest = {token.name: token for token in known}
    now = now_ms()
    found = [token for token in known if now < token.expires_ms or token is latest[token.name]]
    if not found:
        return [Report("", ["no tokens: create one with 'zmesh token'"])]

    rows = []
    for token in found:
        rights = _rights(token) if token is latest[token.name] else "its secret before a renewal"
        rows.append([token.name, _validity(token, now), rights])

    reports = []
    for line, token in zip(table(rows), found, strict=True):
        if every or now < token.expires_ms:
            reports.append(Report("token", [line], _fields(token)))
        else:
            # An expired token goes to standard error, because scripts take those on standard output to be valid.
            reports += warning_reports([line])
    return reports


@network_command(
    "tokens",
    "list the API tokens for this machine's gateways; expired ones go to standard error",
    Argument("--all", "list expired tokens on standard output too", options={"action": "store_true", "dest": "every"}),
    on_disk=list_on_disk,
    listed_as="tokens",
)
async def list_tokens(context: CommandContext) -> Reports:
    for report in await asyncio.to_thread(_list, context.config):
        yield report


def revoke_on_disk(settings: ClientSettings, name: str) -> list[Report]:
    return _revoke(settings.network_config(), name)


def _revoke(config: NetworkConfig, name: str) -> list[Report]:
    tokens = _tokens(config)
    # A name with a slash, such as "desk/2", belongs to a further node of this machine.
    machine = ", ".join(each for each in keystore_of(config).names() if "/" not in each) or socket.gethostname()
    try:
        is_key = any(each.name == name and each.is_key for each in tokens.known().values())
        tokens.revoke(name, now_ms())
    except KeystoreError as error:
        raise KeystoreError(f"the token {name!r} was not revoked: {error}") from None
    line = f"the token {name!r} is revoked (it was only ever valid for this machine's gateways)"
    if is_key:
        line = f"the token {name!r} is revoked on {machine} only: revoke it on each machine where its key is registered"
    return [Report("token_revoked", [line], {"name": name, "machine": machine})]


@network_command(
    "revoke-token",
    "revoke an API token",
    NAME,
    on_disk=revoke_on_disk,
)
async def revoke_token(context: CommandContext, name: str) -> Reports:
    for report in await asyncio.to_thread(_revoke, context.config, name):
        yield report


def _validity(token: Token, at_ms: int) -> str:
    if token.is_expired_by_restore:
        return "expired by a restore"
    state = "until" if at_ms < token.expires_ms else "expired"
    return f"{state} {clock_time(token.expires_ms)}"


def _rights(token: Token) -> str:
    """The token's rights, in words."""
    rights = [f"as {' or '.join(token.roles)}"] if token.roles else []
    if token.may:
        rights.append(f"only {', '.join(token.may)}")
    return "; ".join(rights) or "same permissions as this machine"


def _fields(token: Token) -> dict[str, object]:
    return {
        "name": token.name,
        "owner": token.owner,
        "made_ms": token.made_ms,
        "expires_ms": token.expires_ms,
        "roles": list(token.roles),
        "may": list(token.may),
    } | ({"public_key": token.digest.decode()} if token.is_key else {})


def _tokens(config: NetworkConfig) -> Tokens:
    from zmesh.security.tokens import Tokens

    if not keystore_of(config).exists():
        raise ConfigurationError(f"there is no mesh {config.mesh_name!r} on this machine: start 'zmesh-node' first")
    return Tokens(config.home / config.mesh_name)


# -- certificates for browsers -----------------------------------------------------------------------------------------


@disk_command(
    "certificate",
    "print a TLS certificate and key for another machine's HTTP gateway; without arguments, print the mesh's CA "
    "certificate for browsers to trust",
    Argument(
        "hosts",
        "the host names and addresses to issue the certificate for, such as desk.local",
        "HOST",
        str,
        {"nargs": "*"},
    ),
)
def certificate(settings: ClientSettings, hosts: Sequence[str]) -> list[Report]:
    """Print a certificate in PEM. Only works on the machine that created the mesh."""
    authority = keystore_of(settings.network_config()).authority().web_authority()
    pem = (authority.issue(hosts) if hosts else authority.certificate()).decode()
    return [Report("certificate", pem.splitlines(), {"pem": pem, "hosts": list(hosts)})]
