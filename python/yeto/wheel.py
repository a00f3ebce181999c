# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.wheel DIR`: the installed package as a wheel again, for the machines of a run.

So they get the very code that has launched them, also that of a clone. Equal installations give
equal bytes. Wheels for other platforms are taken from the folder $YETO_WHEELS.
"""

import base64
import hashlib
import os
import shutil
import sys
import zipfile
from importlib import metadata
from pathlib import Path

_OF_INSTALLER = {"RECORD", "INSTALLER", "REQUESTED", "direct_url.json"}


def pack(folder: Path) -> None:
    """Writes the wheel (PEP 427), and into `python` the version of Python that it needs."""
    installed = metadata.distribution("yeto")
    stem = f"yeto-{installed.version}"
    files = {}
    for file in installed.files or ():
        if file.parts[0] == ".." and file.name == "yeto":  # the other scripts are made by pip
            files[f"{stem}.data/scripts/yeto"] = file.read_binary()
        elif file.parts[0] != ".." and file.suffix != ".pyc" and file.name not in _OF_INSTALLER:
            files[file.as_posix()] = file.read_binary()
    if "yeto/wheel.py" not in files:
        raise SystemExit("an editable installation cannot be packed")
    record = f"{stem}.dist-info/RECORD"
    lines = [f"{name},sha256={_digest(data)},{len(data)}\n" for name, data in sorted(files.items())]
    files[record] = "".join([*lines, f"{record},,\n"]).encode()
    tag = files[f"{stem}.dist-info/WHEEL"].decode().partition("Tag:")[2].split()[0]
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(folder / f"{stem}-{tag}.whl", "w") as wheel:
        for name, data in sorted(files.items()):
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (0o100755 if "/scripts/" in name else 0o100644) << 16
            wheel.writestr(entry, data, zipfile.ZIP_DEFLATED, compresslevel=1)
    (folder / "python").write_text(f"{sys.version_info.major}.{sys.version_info.minor}\n")
    # The digest of a run's rows covers these versions, so all islands must have the same.
    pins = (f"{name}=={metadata.version(name)}\n" for name in ("tokenizers", "transformers"))
    (folder / "constraints.txt").write_text("".join(pins))
    if others := os.environ.get("YETO_WHEELS"):
        for other in Path(others).glob(f"{stem}-*.whl"):
            shutil.copy(other, folder)


def _digest(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")


if __name__ == "__main__":
    pack(Path(sys.argv[1]))
