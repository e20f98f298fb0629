"""The addresses of HTTP listeners, and when they use TLS."""

import os
import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import quote, unquote, urlsplit

import certifi

from shkv._rows import b64


@dataclass(frozen=True, slots=True)
class Address:
    is_tls: bool
    host: str
    port: int
    # The value of the header `Host`.
    authority: str
    # The path under which a proxy serves the cluster.
    path: str
    authorization: str | None = field(repr=False)


def address_of(text: str, token: str | None, *, has_ca: bool) -> Address:
    """Parses a URL or `HOST:PORT`. With a certificate, only `http://` without credentials is unencrypted."""
    invalid = ValueError(f"invalid address {text!r}; expected for example http://127.0.0.1:8080")
    try:
        url = urlsplit(text if "://" in text else f"{'https' if has_ca else 'http'}://{text}")
        host = (url.hostname or "").encode("idna").decode()
        port = url.port
    except ValueError:
        raise invalid from None
    if url.scheme not in ("http", "https") or not re.fullmatch(r"[!-~]+", host) or url.query or url.fragment:
        raise invalid
    authorization = None if token is None else f"Bearer {token}"
    if url.username or url.password:
        authorization = "Basic " + b64(unquote(f"{url.username}:{url.password or ''}"))
    authority = f"[{host}]" if ":" in host else host
    return Address(
        # A listener serves HTTP and HTTPS on the same port.
        is_tls=url.scheme == "https" or (has_ca and authorization is not None),
        host=host,
        port={"http": 80, "https": 443}[url.scheme] if port is None else port,
        authority=authority if port is None else f"{authority}:{port}",
        path=quote(url.path.rstrip("/"), safe="/%"),
        authorization=authorization,
    )


def tls_context(ca: str | os.PathLike[str] | None) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=certifi.where() if ca is None else ca)
