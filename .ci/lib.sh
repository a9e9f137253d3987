# shellcheck shell=bash
# Functions shared by the scripts in this directory. Source it from the repository root.

# Prints the published crates, one per line.
product_crates() {
    echo quorate
    printf 'quorate-%s\n' core storage-memory storage-redb runtime-tokio transport-quic sim coord
}

# target_dir NAME: creates a directory under cargo's target directory and prints its absolute path.
target_dir() {
    local dir=${CARGO_TARGET_DIR:-target}/$1
    mkdir -p "$dir" && realpath "$dir"
}

# Forbids skipped checks, and turns off build output that only helps when editing or debugging.
use_ci_settings() {
    export CI=true CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 CARGO_TERM_COLOR=never RUST_BACKTRACE=1
}

step() {
    printf '\n=== %s (%ss)\n' "$1" "$SECONDS"
}

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# skip REASON: ends the script because a prerequisite is missing. With CI=true that is a failure.
skip() {
    [[ ${CI:-} != true ]] || fail "$*"
    echo "SKIPPED: $*" >&2
    exit 0
}

apt_get() {
    DEBIAN_FRONTEND=noninteractive apt-get -y -qq -o Acquire::Retries=3 -o DPkg::Lock::Timeout=120 "$@" >/dev/null
}

# try_install PACKAGE: as root, installs the Debian package. The caller checks the outcome.
try_install() {
    ((EUID == 0)) || return 0
    # An update that fails for one source may still have fetched the one that matters.
    apt_get update || true
    apt_get install --no-install-recommends "$1" || true
}

# need PROGRAM PACKAGE: as root, installs the Debian package if the program is missing.
need() {
    command -v "$1" >/dev/null || try_install "$2"
    command -v "$1" >/dev/null || skip "$1 is not on PATH; install it (Debian's $2)"
}

# Sets QUORATE to a debug build, unless it already names a binary.
need_quorate() {
    [[ -z ${QUORATE:-} ]] || return 0
    cargo build --quiet --locked --bin quorate
    QUORATE=$(target_dir debug)/quorate
}

# Puts a Python with grpcio first on PATH.
need_grpcio() {
    local venv
    venv=$(target_dir grpcio)
    [[ -x $venv/bin/pip ]] || python3 -m venv "$venv" || skip "cannot create a Python virtual environment"
    "$venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.85.1 grpcio-tools==1.85.1 ||
        skip "cannot install the Python package grpcio"
    PATH=$venv/bin:$PATH
}
