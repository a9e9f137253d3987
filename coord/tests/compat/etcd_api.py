"""etcd's messages (`pb`) and gRPC stubs (`stubs`), compiled from coord/api/proto on import."""

import sys
from typing import Any

import grpc
from harness import ROOT

sys.path.append(str(ROOT / "coord" / "api" / "proto"))

pb: Any
stubs: Any
pb, stubs = grpc.protos_and_services("etcdserverpb/rpc.proto")
