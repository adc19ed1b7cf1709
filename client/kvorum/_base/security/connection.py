"""The TLS settings and the token of one store or command.

Rules:

- A token is only sent over TLS.
- Closing the last channel can deadlock while a thread of gRPC frees a plugin (grpc/grpc#42247).
  Tokens are therefore metadata. The exceptions are an unusable file (token_channel.py) and a
  function, which must not run in an event loop.
"""

import copy
import json
import logging
import os
import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import grpc

from kvorum._base.protocol.bounded_input import read_settings_file
from kvorum._base.security import TLS, TokenSource
from kvorum._base.security.files import Files, Reloader, load_files
from kvorum.errors import InvalidArgument, InvalidToken

type _Metadata = tuple[tuple[str, str], ...]

_ON: Final = frozenset({"1", "true", "yes", "on", "required"})
_OFF: Final = frozenset({"", "0", "false", "no", "off", "optional"})
_PRINTABLE: Final = re.compile(r"[!-~]+")


class Security:
    """The credentials of a client, and what it requires from the nodes."""

    _logger = logging.getLogger("kvorum.client")

    def __init__(self, tls: TLS | None = None, token: TokenSource | None = None) -> None:
        """Without `tls`, connections are not encrypted.

        Raises:
            CertificateInvalid: a file cannot be used.
            InvalidArgument: there is a token, but no TLS.
            InvalidToken: the token is malformed.
        """
        if token is not None and tls is None:
            raise InvalidArgument("a token is only sent over TLS: set tls or KVORUM_TLS_CA, too")
        self.tls: Final = tls
        self._token = token
        self.names: Mapping[str, str] = {}
        """For addresses that were resolved: the host name in the certificate of the node."""
        self._files = None if tls is None else Reloader(tls, self._load, self._logger)
        self.metadata()  # Checks the token.

    @classmethod
    def of(
        cls, tls: TLS | str | os.PathLike[str] | bool | None, token: TokenSource | None
    ) -> Security:
        """Use the arguments of `kvorum.open`. Environment variables replace those that are None."""
        if tls is None and token is None:
            return cls.from_environment()
        if tls is None:
            tls = cls._tls_of(os.environ)
        elif isinstance(tls, bool):
            tls = TLS() if tls else None
        elif not isinstance(tls, TLS):
            tls = TLS(ca=tls)
        if token is None and tls is not None:
            token = cls._token_of(os.environ)
        return cls(tls, token)

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Security:
        """Use KVORUM_TLS_CA, KVORUM_TOKEN_FILE and others: see docs/operations/security.md."""
        return cls(cls._tls_of(environment), cls._token_of(environment))

    @staticmethod
    def _token_of(environment: Mapping[str, str]) -> TokenSource | None:
        path = environment.get("KVORUM_TOKEN_FILE")
        return environment.get("KVORUM_TOKEN") or (Path(path) if path else None)

    @staticmethod
    def _tls_of(environment: Mapping[str, str]) -> TLS | None:
        switch = environment.get("KVORUM_TLS", "").strip().lower()
        if switch not in _ON | _OFF:
            raise InvalidArgument(f"KVORUM_TLS is {switch!r}: use on or off")
        files = {
            name: environment.get(f"KVORUM_TLS_{name.upper()}") or None
            for name in ("ca", "cert", "key")
        }
        is_off = switch != "" and switch in _OFF
        if is_off or (switch not in _ON and not any(files.values())):
            return None
        port = environment.get("KVORUM_PEER_PORT", "") if files["cert"] else ""
        return TLS(
            **files,
            server_name=environment.get("KVORUM_TLS_SERVER_NAME", ""),
            port=int(port) if port.isdecimal() else 0,
        )

    def route(self, address: str) -> tuple[str, grpc.ChannelCredentials | None]:
        """Return the address to connect to for the node with this address, and the credentials."""
        port = 0 if self.tls is None else self.tls.port
        reached_at = f"{address.rpartition(':')[0]}:{port}" if port else address
        if (files := self.files) is None:
            return reached_at, None
        credentials = grpc.ssl_channel_credentials(files.ca, files.key, files.cert)
        if callable(self._token):
            token = grpc.metadata_call_credentials(_TokenPlugin(self._token), name="kvorum")
            credentials = grpc.composite_channel_credentials(credentials, token)
        return reached_at, credentials

    @property
    def has_metadata(self) -> bool:
        return not (self._token is None or callable(self._token))

    def metadata(self) -> _Metadata:
        """Return what the next RPC must send. Raises InvalidToken if a file is unusable."""
        return _authorization(self._token or "") if self.has_metadata else ()

    def with_plugin(self) -> Security:
        """Return a copy whose channels let gRPC read the token."""
        other = copy.copy(self)
        other._token = partial(read_token, self._token or "")  # noqa: SLF001 - of this class
        return other

    def server_name(self, address: str) -> str:
        """Return the name in the certificate of the node. Empty: the host of the address."""
        return self.names.get(address) or ("" if self.tls is None else self.tls.server_name)

    @property
    def files(self) -> Files | None:
        """The content of the last files that were usable. None without TLS."""
        return None if self._files is None else self._files.current()

    @property
    def version(self) -> tuple[object, ...]:
        """A value that changes when new connections need new credentials."""
        return (self.files,)

    def _load(self, tls: TLS, previous: Files | None) -> Files:
        return load_files(tls, previous)


class _TokenPlugin(grpc.AuthMetadataPlugin):
    """Adds the token to each RPC. gRPC calls it in its own threads."""

    def __init__(self, source: TokenSource) -> None:
        self._source = source

    def __call__(
        self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback
    ) -> None:
        del context
        try:
            metadata = _authorization(self._source)
        except Exception as error:  # noqa: BLE001 - gRPC raises it in the call
            callback((), error)
        else:
            callback(metadata, None)


def _authorization(source: TokenSource) -> _Metadata:
    return (("authorization", f"Bearer {read_token(source)}"),)


def read_token(source: TokenSource) -> str:
    """Return the token. Raises InvalidToken, whose message does not contain the token."""
    if isinstance(source, os.PathLike):
        try:
            text = read_token_file(Path(source))
        except (OSError, UnicodeDecodeError) as error:
            reason = getattr(error, "strerror", None) or "it is not a text file"
            raise InvalidToken(f"cannot read the token in {_shown(source)}: {reason}") from None
        where = _shown(source)
    else:
        text = source() if callable(source) else source
        where = "the token"
    if not isinstance(text, str):
        raise InvalidToken(f"{where} is of type {type(text).__name__}, not str")
    token = text.strip().strip("\"'").removeprefix("Bearer ").strip()
    if not _PRINTABLE.fullmatch(token):
        raise InvalidToken(f"{where} is empty or has spaces in it")
    return token


def read_token_file(path: Path) -> str:
    """Also read UTF-16, which PowerShell writes. Raises OSError or UnicodeDecodeError."""
    data = read_settings_file(path)
    return data.decode(json.detect_encoding(data)).strip()


def _shown(path: os.PathLike[str]) -> str:
    """Return the path, unless it is a token that was passed as a path by mistake."""
    is_token = re.search(r"kvorum_|^[\w+=-]{32,}$", str(path))
    return "the file with this name" if is_token else str(path)
