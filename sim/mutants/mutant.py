"""Reads `.mutant` files. README.md describes the format."""

import dataclasses
import pathlib
import re

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
KEYS = {"name", "file", "tests", "test", "input", "catchers", "profile", "workload", "stack", "seeds"}


@dataclasses.dataclass(eq=False)
class Mutant:
    """A deliberate bug."""

    path: pathlib.Path
    header: dict[str, str]
    # The file, the text to find in it, and the replacement.
    edits: list[tuple[str, str, str]]

    def __str__(self) -> str:
        return f"{self.path.parent.name}/{self.path.stem}"

    def words(self, key: str) -> list[str]:
        return self.header.get(key, "").split()

    def texts(self) -> dict[str, str]:
        """Returns the edited files. Raises `LookupError` unless each old text occurs exactly once."""
        changed: dict[str, str] = {}
        for file, old, new in self.edits:
            source = changed.get(file) or (ROOT / file).read_text()
            if (found := source.count(old)) != 1:
                raise LookupError(f"{self}: this text occurs {found} times in {file}, not once:\n{old}")
            changed[file] = source.replace(old, new)
        return changed


def read(path: pathlib.Path) -> Mutant:
    head, *parts = re.split(r"^--- (old|new|file .+)\n", path.read_text(), flags=re.MULTILINE)
    pairs = [line.split(":", 1) for line in head.splitlines() if line and not line.startswith("#")]
    header = {key: value.strip() for key, value in pairs}
    if unknown := header.keys() - KEYS:
        raise SystemExit(f"{path}: unknown keys {sorted(unknown)}; use {sorted(KEYS)}")
    file, old, edits = header["file"], "", []
    for marker, text in zip(parts[::2], parts[1::2], strict=True):
        if marker == "old":
            old = text.removesuffix("\n")
        elif marker == "new":
            edits.append((file, old, text.removesuffix("\n")))
        else:
            file = marker.removeprefix("file ")
    return Mutant(path, header, edits)


def read_all() -> list[Mutant]:
    return [read(path) for path in sorted(HERE.glob("*/*.mutant"))]
