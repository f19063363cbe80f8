"""The program `crema` of this wheel."""

import os
import sys
from importlib import metadata


class CremaError(RuntimeError):
    """A node or a command has failed."""


def path() -> str:
    """The installer chooses its directory, which need not be in the PATH."""
    for file in metadata.files("crema-cache") or []:
        if file.name == "crema":
            return os.path.abspath(file.locate())
    raise CremaError("the program crema is missing: install crema-cache again")


def environment() -> dict[str, str]:
    """Without settings, which could name the files or addresses of another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("CREMA_")}


def main() -> None:
    """For `uvx crema-cache`, which needs a command with the name of the package."""
    os.execv(path(), [path(), *sys.argv[1:]])
