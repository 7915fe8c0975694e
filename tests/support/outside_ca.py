"""A root that is not Rostra's: `openssl` does its work."""

import subprocess
from pathlib import Path

A_CA = "basicConstraints=critical,CA:true\nkeyUsage=critical,keyCertSign,cRLSign\n"


class OutsideCa:
    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self._roots = 0
        self.new_root()

    def new_root(self) -> None:
        self._roots += 1
        self._openssl(f"req -x509 -newkey rsa:2048 -nodes -keyout key -out root -subj /CN=corp-{self._roots} -days 900")
        self.root_pem, self.key_pem = ((self._directory / name).read_text() for name in ("root", "key"))

    def sign(self, pem: str, extensions: str = A_CA, days: int = 365) -> str:
        (self._directory / "extensions").write_text(extensions)
        return self._openssl(f"x509 -req -extfile extensions -CA root -CAkey key -days {days}", pem)

    def _openssl(self, words: str, given: str = "") -> str:
        argv = ["openssl", *words.split()]
        return subprocess.run(argv, input=given, cwd=self._directory, capture_output=True, text=True, check=True).stdout
