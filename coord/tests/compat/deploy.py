"""Validates the files in deploy/, and runs their command lines.

Usage: .ci/deploy [systemd|container|compose|chart]...
"""

import sys

import deploy_chart
import deploy_containers
import deploy_systemd
from sandbox import locate, network

CHECKS = {
    "systemd": deploy_systemd.check,
    "container": deploy_containers.check_image,
    "compose": deploy_containers.check_compose,
    "chart": deploy_chart.check,
}

if __name__ == "__main__":
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(CHECKS):
        sys.exit(__doc__)
    for name in sys.argv[2:] or CHECKS:
        with network() as net:
            CHECKS[name](net, locate(sys.argv[1]))
