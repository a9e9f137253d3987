# shellcheck shell=bash
# Functions shared by the scripts in this directory. Source it from the repository root.

# Prints the published crates, one per line.
product_crates() {
    echo quorate
    printf 'quorate-%s\n' core storage-conformance storage-memory storage-redb runtime-tokio transport-quic sim coord
    printf 'quorate-coord-%s\n' api machine client server cli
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

# need_python NAME REQUIREMENT...: puts a Python with these packages first on PATH.
need_python() {
    local venv
    venv=$(target_dir "$1")
    [[ -x $venv/bin/pip ]] || python3 -m venv "$venv" || skip "cannot create a Python virtual environment"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "${@:2}" ||
        skip "cannot install the Python package $1"
    PATH=$venv/bin:$PATH
}

need_grpcio() {
    need_python grpcio grpcio==1.85.1 grpcio-tools==1.85.1
}

# need_conda PROGRAM PACKAGE VERSION [PACKAGE...]: installs the conda-forge packages into the target directory, and
# puts their programs first on PATH.
need_conda() {
    local prefix
    prefix=$(target_dir conda)/$2-$3
    if [[ ! -x $prefix/bin/$1 ]]; then
        command -v micromamba >/dev/null || skip "micromamba is not on PATH; it is needed to install $1"
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$2=$3" "${@:4}" ||
            skip "cannot install $2 $3 from conda-forge"
    fi
    PATH=$prefix/bin:$PATH
}

# Puts kube-apiserver, kube-controller-manager and kubeadm on PATH.
need_kubernetes() {
    need_conda kube-apiserver kubernetes-server 1.34
}

need_minio() {
    need_conda minio minio-server 2025.01.20.14.49.07
}

# isolated COMMAND...: runs the command as root of a new user namespace, in a network that has only loopback.
# Every process that it starts ends with it.
isolated() {
    local unshare=(unshare --map-root-user --net --pid --kill-child --mount-proc)
    need ip iproute2
    need bwrap bubblewrap
    "${unshare[@]}" true || skip "user and network namespaces are not available"
    # Process ids repeat in each run, and faketime names its shared memory after them.
    "${unshare[@]}" sh -c 'mount -t tmpfs none /dev/shm && ip link set lo up && exec "$@"' sh "$@"
}
