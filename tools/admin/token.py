"""``zmesh token`` and related commands, which manage access to this machine's gateways."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import zmesh.security
from zmesh.base.config import NetworkConfig
from zmesh.base.model import now_ms
from zmesh.errors import ConfigurationError, KeystoreError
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
    from zmesh.security import Token, Tokens

VALID_S: Final = 30 * 24 * 3600.0
REPEATED: Final = {"action": "append", "default": []}


def make_on_disk(
    settings: ClientSettings,
    name: str | None,
    valid: float,
    role: Sequence[str],
    may: Sequence[str],
    curve: bool = False,
) -> list[Report]:
    """Create a token. Only the token goes to standard output, for scripts; its usage goes to standard error."""
    return _make(settings.network_config(), name, valid, role, may, curve=curve)


def _make(
    config: NetworkConfig,
    name: str | None = None,
    valid: float = VALID_S,
    role: Sequence[str] = (),
    may: Sequence[str] = (),
    *,
    curve: bool = False,
) -> list[Report]:
    tokens = _tokens(config)
    keystore = keystore_of(config)
    warnings = warning_reports(keystore.inventory().warnings_of(list(dict.fromkeys(role))) if keystore.policy() else ())
    server_key = tokens.server_keys()[0].decode() if curve else ""
    text, token = (tokens.make_key if curve else tokens.make)(name, now_ms(), valid, role, may)
    lines = [f"the token {token.name!r} is valid until {clock_time(token.expires_ms)}, and will not be shown again"]
    if role and not keystore_of(config).policy():
        lines.append("the mesh has no access policy, so this token is allowed to do everything: restrict it with --may")
    if curve:
        keys = {"server_key": server_key, "public_key": token.digest.decode(), "secret_key": text}
        exports = [f"export CURVE_{field.replace('_', '').upper()}='{key}'" for field, key in keys.items()]
        return [Report("token", exports, keys | _fields(token)), Report("", lines, beside_output=True), *warnings]
    url = next(iter(keystore_of(config).gateways()), None)
    if url is not None:
        lines += [
            f"in a browser:  {url}/#{text}",
            f"in a shell:    curl -H 'Authorization: Bearer {text}' {url}/v1/nodes",
        ]
    return [
        Report("token", [text], {"token": text, **_fields(token)}),
        Report("", lines, beside_output=True),
        *warnings,
    ]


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
        "--curve",
        "create CURVE keys for a client of 'zmesh-node --zmq', and print them as shell variables",
        options={"action": "store_true"},
    ),
    on_disk=make_on_disk,
)
async def make_token(context: CommandContext, name: str | None = None) -> Reports:
    """Used at the prompt. The token has the same rights as this machine."""
    for report in await asyncio.to_thread(_make, context.config, name):
        yield report


def list_on_disk(settings: ClientSettings) -> list[Report]:
    return _list(settings.network_config())


def _list(config: NetworkConfig) -> list[Report]:
    found = _tokens(config).all(now_ms())
    rows = table([[token.name, f"until {clock_time(token.expires_ms)}", _rights(token)] for token in found])
    none = [Report("", ["no tokens: create one with 'zmesh token'"])]
    return [Report("token", [row], _fields(token)) for row, token in zip(rows, found, strict=True)] or none


@network_command("tokens", "list the API tokens for this machine's gateways", on_disk=list_on_disk, listed_as="tokens")
async def list_tokens(context: CommandContext) -> Reports:
    for report in await asyncio.to_thread(_list, context.config):
        yield report


def revoke_on_disk(settings: ClientSettings, name: str) -> list[Report]:
    return _revoke(settings.network_config(), name)


def _revoke(config: NetworkConfig, name: str) -> list[Report]:
    tokens = _tokens(config)
    try:
        tokens.revoke(name, now_ms())
    except KeystoreError as error:
        raise KeystoreError(f"the token {name!r} was not revoked: {error}") from None
    line = f"the token {name!r} is revoked (it was only ever valid for this machine's gateways)"
    return [Report("token_revoked", [line], {"name": name})]


@network_command(
    "revoke-token",
    "revoke an API token",
    Argument("name", "the token's name, as listed by 'zmesh tokens'", "NAME"),
    on_disk=revoke_on_disk,
)
async def revoke_token(context: CommandContext, name: str) -> Reports:
    for report in await asyncio.to_thread(_revoke, context.config, name):
        yield report


def _rights(token: Token) -> str:
    """The token's rights, in words."""
    rights = [f"as {' or '.join(token.roles)}"] if token.roles else []
    if token.may:
        rights.append(f"only {', '.join(token.may)}")
    return "; ".join(rights) or "same permissions as this machine"


def _fields(token: Token) -> dict[str, object]:
    return {
        "name": token.name,
        "made_ms": token.made_ms,
        "expires_ms": token.expires_ms,
        "roles": list(token.roles),
        "may": list(token.may),
    }


def _tokens(config: NetworkConfig) -> Tokens:
    if not keystore_of(config).exists():
        raise ConfigurationError(f"there is no mesh {config.mesh_name!r} on this machine: start 'zmesh-node' first")
    return zmesh.security.Tokens(config.home / config.mesh_name)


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
