"""An authority for tests, which signs certificates with openssl."""

import shutil
import subprocess
from pathlib import Path

import pytest

P256 = "ec -pkeyopt ec_paramgen_curve:prime256v1"


class Authority:
    """Its certificate is `ca`."""

    def __init__(self, folder: Path, *, days: int = 3650, has_key_usage: bool = True) -> None:
        if shutil.which("openssl") is None:
            pytest.skip("openssl makes the certificates")
        folder.mkdir()
        self._folder = folder
        self.ca, self._key = folder / "ca.pem", folder / "ca.key"
        usage = ("-addext", "keyUsage=critical,keyCertSign,cRLSign")  # a strict check needs it
        _openssl(
            *("req", "-x509", *_new_key(P256), "-subj", "/CN=an authority of tests"),
            *(usage if has_key_usage else ()),
            *("-days", str(days), "-keyout", self._key, "-out", self.ca),
        )

    def sign(
        self,
        name: str,
        places: str = "IP:127.0.0.1",
        uses: str = "serverAuth,clientAuth",
        *,
        days: int = 365,
        kind: str = P256,
        more: str = "",
        serial: str = "",
    ) -> tuple[Path, Path]:
        """A new certificate and its key; one of the same name is replaced.

        `kind`: the kind of key, as `openssl req -newkey` takes it. `more`: another extension.
        """
        cert, key = self._folder / f"{name}.pem", self._folder / f"{name}.key"
        request, extensions = self._folder / f"{name}.csr", self._folder / f"{name}.ext"
        names = f"subjectAltName={places}" if places else ""
        extensions.write_text(f"{names}\nextendedKeyUsage={uses}\n{more}\n")
        _openssl("req", *_new_key(kind), "-subj", f"/CN={name}", "-keyout", key, "-out", request)
        _openssl(
            *("x509", "-req", "-in", request, "-CA", self.ca, "-CAkey", self._key),
            *(("-set_serial", serial) if serial else ("-CAcreateserial",)),
            *("-days", str(days), "-extfile", extensions, "-out", cert),
        )
        return cert, key


def _new_key(kind: str) -> list[str]:
    return ["-newkey", *kind.split(), "-nodes"]


def _openssl(*words: str | Path) -> None:
    subprocess.run(["openssl", *words], check=True, capture_output=True)
