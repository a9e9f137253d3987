"""Runs the same etcdctl commands against etcd and quorate, and compares the output. Usage: .ci/clients

A script has one command per line. These lines may follow a command:

    < TEXT      a line of its standard input
    = TEXT      only quorate gets the command, and its output must contain the text
    ! REASON    the outputs must differ; docs/etcd-compatibility.md lists the difference
"""

import re
import shlex
import subprocess
import sys
import threading
import time
from pathlib import Path

from harness import TIMEOUT_SECONDS, Etcd, Quorate, expect, running

# A command that keeps running, the number of lines to read from it, and the commands that run meanwhile.
STREAMS = [
    ("watch w --prefix --prev-kv", 26, ["put w/1 a", "put w/1 b", "put v no", "put w/2 c", "del w --prefix", "put w d"]),
    ("watch w/1 --rev=6", 3, []),
    ("watch w/1 w/3 --rev=6 -w json", 3, []),
    ("watch l --prefix", 6, ["lease grant 2", "put l v --lease={lease}"]),
    ("elect boss me", 2, []),
    ("lock door echo in", 1, []),
]

# Ids, terms, times and addresses differ between any two clusters.
VARYING = [
    (r"127\.0\.0\.1:\d+", "ADDRESS"),
    (r'("(?:cluster_id|member_id|raft_term|ClusterID|MemberID|RaftTerm|ID|Hash)" ?: ?)\d+', r"\1N"),
    (r'("(?:Name|PeerURL)" : )".*"', r"\1X"),
    (r"took = \S+", "took = T"),
    (r"\b[0-9a-f]{14,16}\b", "ID"),
]


def normalize(output):
    for pattern, replacement in VARYING:
        output = re.sub(pattern, replacement, output)
    return output


def etcdctl(endpoint, command, stdin=""):
    words = ["etcdctl", f"--endpoints={endpoint}", "--command-timeout=30s", *shlex.split(command)]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    errors = [line for line in done.stderr.splitlines() if not line.startswith('{"level":')]
    return "\n".join([done.stdout, "stderr:", *errors, f"exit code {done.returncode}"])


def compare_script(name, etcd, quorate):
    """Sends each command to the next of quorate's nodes."""
    cases = re.findall(r"^([^<=!#\n].*)\n((?:[<=!].*\n)*)", Path(__file__).with_name(name).read_text(), re.MULTILINE)
    for number, (command, rest) in enumerate(cases):
        stdin = "".join(f"{line[2:]}\n" for line in rest.splitlines() if line.startswith("<"))
        ours = etcdctl(quorate.endpoints[number % len(quorate.endpoints)], command, stdin)
        if rest.startswith("="):
            expect(f"`{command}` prints `{rest[2:-1]}` in {ours!r}", rest[2:-1] in ours, True)
            continue
        ours, theirs = normalize(ours), normalize(etcdctl(etcd.endpoints[0], command, stdin))
        if rest.startswith("!"):
            expect(f"`{command}` still differs from etcd", ours != theirs, True)
        else:
            expect(f"the output of `{command}`", ours, theirs)
    print(f"{name}: {len(cases)} commands print what is expected")


def stream(endpoint, command, lines, others):
    words = ["stdbuf", "-oL", "etcdctl", f"--endpoints={endpoint}", *shlex.split(command)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as child:
        # etcdctl prints nothing when a watch is ready.
        time.sleep(0.5)
        lease = ""
        for other in others:
            if granted := re.match(r"lease (\w+) granted", etcdctl(endpoint, other.format(lease=lease))):
                lease = granted[1]
        timer = threading.Timer(20, child.terminate)
        timer.start()
        output = "".join(child.stdout.readline() for _ in range(lines))
        timer.cancel()
        child.terminate()
    expect(f"`{command}` prints something", bool(output.strip()), True)
    return normalize(output)


def main(program):
    with running(Etcd, "etcd", 1) as etcd, running(Quorate, program, 1) as quorate:
        compare_script("etcdctl_basic.txt", etcd, quorate)
        for case in STREAMS:
            expect(f"the output of `{case[0]}`", stream(quorate.endpoints[0], *case), stream(etcd.endpoints[0], *case))
    with running(Etcd, "etcd", 1) as etcd, running(Quorate, program, 3) as quorate:
        compare_script("etcdctl_auth.txt", etcd, quorate)


if __name__ == "__main__":
    main(sys.argv[1])
