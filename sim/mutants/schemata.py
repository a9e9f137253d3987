"""Builds many mutants into one simulator binary (mutant schemata).

In a copy of the workspace, each function body that a mutant edits becomes a `match` on the selected mutant, with the
original body as the default arm. The environment variable `QUORATE_MUTANT` selects a mutant when the binary starts.

A mutant gets a binary of its own if it edits anything but function bodies, or does not compile beside the original:
a function that returns `impl Future` may have a different type in each arm, and an edited `const fn` loses its `const`.
"""

import dataclasses
import fcntl
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

ROOT = pathlib.Path(__file__).resolve().parents[2]
VARIABLE = "QUORATE_MUTANT"

# Replaces the workspace's profiles. Link-time optimization would take longer than the seeds.
PROFILES = """\
[profile.release]
opt-level = 1
incremental = true

[profile.release.package.quorate-core]
opt-level = 2

[profile.release.package.quorate-sim]
opt-level = 2
"""

# Appended to the core's crate root, which every mutated crate depends on.
SELECTOR = f"""
extern crate self as quorate_core;

#[doc(hidden)]
#[inline]
pub fn selected_mutant() -> u32 {{
    extern crate std;
    static SELECTED: std::sync::LazyLock<u32> =
        std::sync::LazyLock::new(|| std::env::var("{VARIABLE}").map_or(0, |id| id.parse().unwrap()));
    *SELECTED
}}
"""

# Gives the arms of a function that returns `impl Iterator` one type.
BOXED = "{{ extern crate std; std::boxed::Box::new({}) as std::boxed::Box<dyn Iterator<Item = _>> }}"

# Comments and literals are matched only so that the brackets and keywords in them are skipped.
TOKEN = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | \b[bc]?r(\#*)".*?"\1 | "(?:\\.|[^"\\])*" | '(?:\\.[^']*|[^'\\])'
      | (?P<fn>\b(?:const\s+)?fn\s+\w) | (?P<open>[(\[{]) | (?P<close>[)\]}]) | (?P<end>;)""",
    re.VERBOSE | re.DOTALL,
)


class Mutant(Protocol):
    """What this module needs of a mutant from `core/tests/mutants/mutant.py`."""

    path: pathlib.Path
    header: dict[str, str]
    edits: list[list[str]]

    def texts(self) -> dict[str, str]: ...


class BuildError(Exception):
    """A failed build, with the file and line of each source span that the compiler's errors refer to."""

    def __init__(self, output: str, places: set[tuple[str, int]]) -> None:
        super().__init__(output)
        self.places = places


def identifier(mutant: Mutant) -> int:
    """Returns the number that selects the mutant. It depends on the edits, so an outdated binary does not have it."""
    return zlib.crc32(json.dumps([mutant.path.name, mutant.edits]).encode())


class Function(NamedTuple):
    """An outermost function of a source file, with the text between it and the previous one."""

    before: str
    signature: str
    body: str


def split(source: str) -> list[Function]:
    """Splits Rust source into its functions. The last item has only the text that follows them."""
    functions = []
    depth = function_depth = done = 0
    start: int | None = None
    body: int | None = None
    for token in TOKEN.finditer(source):
        if token["fn"] and start is None:
            start, function_depth, body = token.start(), depth, None
        elif token["open"]:
            if depth == function_depth and token[0] == "{":
                body = token.start()
            depth += 1
        elif token["close"]:
            depth -= 1
            if start is not None and body is not None and depth == function_depth:
                functions.append(Function(source[done:start], source[start:body], source[body : token.end()]))
                start, done = None, token.end()
        elif token["end"] and depth == function_depth:
            start = None
    return [*functions, Function(source[done:], "", "")]


def edits_only_bodies(mutant: Mutant) -> bool:
    def outline(source: str) -> list[str]:
        return [function.before + function.signature for function in split(source)]

    return all(outline(text) == outline((ROOT / file).read_text()) for file, text in mutant.texts().items())


class Schema:
    """The source files that contain all of the given mutants."""

    def __init__(self, mutants: Sequence[Mutant]) -> None:
        self.texts: dict[str, str] = {}
        self.arms: list[tuple[str, range, Mutant]] = []
        self.not_const: list[Mutant] = []
        versions: dict[str, list[tuple[Mutant, list[Function]]]] = {}
        for mutant in mutants:
            for file, text in mutant.texts().items():
                versions.setdefault(file, []).append((mutant, split(text)))
        for file, mutated in versions.items():
            text = ""
            for at, original in enumerate(split((ROOT / file).read_text())):
                arms = [(mutant, functions[at].body) for mutant, functions in mutated if functions[at] != original]
                if not arms:
                    text += "".join(original)
                    continue
                if original.signature.startswith("const"):
                    self.not_const += [mutant for mutant, _ in arms]
                text += original.before + original.signature.removeprefix("const")
                arm = BOXED if "-> impl Iterator" in original.signature else "{}"
                text += "{ match quorate_core::selected_mutant() {\n"
                for mutant, body in arms:
                    first = text.count("\n") + 1
                    text += f"{identifier(mutant)} => {arm.format(body)}\n"
                    self.arms.append((file, range(first, text.count("\n") + 1), mutant))
                text += f"_ => {arm.format(original.body)} }} }}"
            self.texts[file] = text
        root = "core/src/lib.rs"
        self.texts[root] = self.texts.get(root, (ROOT / root).read_text()) + SELECTOR

    def blame(self, error: BuildError) -> list[Mutant]:
        """Returns the mutants that may have caused the error."""
        blamed = [mutant for file, lines, mutant in self.arms if any((file, line) in error.places for line in lines)]
        # E0015 is reported at the caller of a function that is not `const`.
        return blamed or (self.not_const if "E0015" in str(error) else [])


def flags(mutant: Mutant) -> list[str]:
    """Returns the flags for `quorate-sim run` that the mutant's header asks for."""
    header = {"profile": "everything"} | mutant.header
    named = [word for key in ("profile", "workload", "stack") if key in header for word in (f"--{key}", header[key])]
    return named + header.get("args", "").split()


def features(mutants: Sequence[Mutant]) -> str:
    """Returns the simulator features that the mutants need."""
    used = {flag for mutant in mutants for flag in flags(mutant)}
    needs = [("coord", "coord"), ("leases", "coord"), ("messaging", "coord"), ("--stack", "real")]
    needs += [("formation", "embed"), ("upgrade", "embed"), ("timers", "embed")]
    return ",".join(feature for flag, feature in needs if flag in used)


def places(diagnostic: dict[str, Any]) -> Iterator[tuple[str, int]]:
    for span in diagnostic["spans"]:
        while span:
            yield span["file_name"], span["line_start"]
            span = span["expansion"] and span["expansion"]["span"]
    for child in diagnostic["children"]:
        yield from places(child)


@dataclasses.dataclass(frozen=True)
class Binaries:
    """The simulator binaries of this checkout, in a scratch folder that several checkouts may share."""

    scratch: pathlib.Path

    @property
    def folder(self) -> pathlib.Path:
        return self.scratch / f"bin-{zlib.crc32(bytes(ROOT)):08x}"

    @property
    def shared(self) -> pathlib.Path:
        """The binary that has the schema. With no mutant selected, it is the unmodified simulator."""
        return self.folder / "quorate-sim"

    def find(self, mutant: Mutant) -> tuple[pathlib.Path, dict[str, str]]:
        """Returns the binary and the environment that run the mutant."""
        link = self.folder / str(identifier(mutant))
        if not link.exists():
            raise SystemError(f"{mutant.path.name} is not in the last build; run it without --no-build")
        return link, os.environ | {VARIABLE: link.name}

    def build(self, mutants: Sequence[Mutant]) -> list[str]:
        """Replaces the binaries with ones for these mutants. Returns a message for each that does not compile."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        needed = features(mutants)
        together = [mutant for mutant in mutants if edits_only_bodies(mutant)]
        while True:
            schema = Schema(together)
            try:
                self._compile(schema.texts, needed, self.shared)
                break
            except BuildError as error:
                if not (blamed := schema.blame(error)):
                    raise SystemExit(f"the simulator does not build:\n{error}") from None
                together = [mutant for mutant in together if mutant not in blamed]
        problems = []
        for mutant in mutants:
            binary = self.folder / str(identifier(mutant))
            if mutant in together:
                binary.symlink_to(self.shared.name)
                continue
            print(f"{mutant.path.name} needs a build of its own", file=sys.stderr)
            try:
                self._compile(mutant.texts(), needed, binary)
            except BuildError as error:
                problems.append(f"{mutant.path.name} does not compile:\n{error}")
        return problems

    def _compile(self, changed: dict[str, str], features: str, binary: pathlib.Path) -> None:
        source, target = self.scratch / "source", self.scratch / "target"
        command = ["cargo", "build", "--release", "--quiet", "--message-format=json", "-p", "quorate-sim"]
        command += ["--no-default-features", "--features", features]
        env = os.environ | {"CARGO_TARGET_DIR": str(target), "RUSTFLAGS": "--cap-lints=allow"}
        with open(self.scratch / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            copy_workspace(source, changed)
            done = subprocess.run(command, cwd=source, env=env, capture_output=True, text=True, check=False)
            if done.returncode == 0:
                shutil.copy(target / "release" / "quorate-sim", binary)
                return
        messages = [json.loads(line).get("message") for line in done.stdout.splitlines()]
        errors = [message for message in messages if message and message["level"] == "error"]
        output = "".join(error["rendered"] for error in errors) + done.stderr
        raise BuildError(output, {place for error in errors for place in places(error)})


def copy_workspace(copy: pathlib.Path, changed: dict[str, str]) -> None:
    """Makes `copy` equal to the workspace with the changed files. Cargo rebuilds only what this has to write."""
    manifest = (ROOT / "Cargo.toml").read_text()
    changed = changed | {"Cargo.toml": manifest[: manifest.index("[profile.")] + PROFILES}
    wanted = set()
    for folder, children, names in os.walk(ROOT):
        # Cargo marks its target directories with CACHEDIR.TAG, whatever their name.
        children[:] = [
            child
            for child in children
            if child != "target"
            and not child.startswith(".")
            and not pathlib.Path(folder, child, "CACHEDIR.TAG").exists()
            and pathlib.Path(folder, child) != copy.parent
        ]
        for name in names:
            file = pathlib.Path(folder, name).relative_to(ROOT)
            if name.startswith(".") or not (ROOT / file).is_file():
                continue
            content = changed[str(file)].encode() if str(file) in changed else (ROOT / file).read_bytes()
            path = copy / file
            wanted.add(path)
            if not path.is_file() or path.read_bytes() != content:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
    for path in list(copy.rglob("*")):
        if path.is_file() and path not in wanted:
            path.unlink()
