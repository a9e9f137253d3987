# shellcheck shell=bash
# Functions shared by the scripts in this directory. Source it from the repository root.

# Prints the published crates, one per line.
product_crates() {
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

# need PROGRAM PACKAGE: as root, installs the Debian package if the program is missing.
need() {
    if ! command -v "$1" >/dev/null && ((EUID == 0)); then
        # An update that fails for one source may still have fetched the one that matters.
        apt_get update || true
        apt_get install --no-install-recommends "$2" || true
    fi
    command -v "$1" >/dev/null || skip "$1 is not on PATH; install it (Debian's $2)"
}
