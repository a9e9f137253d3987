"""etcd's messages (`pb`) and gRPC stubs (`stubs`), compiled from coord/api/proto on import."""

import sys
from pathlib import Path
from typing import Any

import grpc

sys.path.append(str(Path(__file__).resolve().parents[2] / "coord" / "api" / "proto"))

pb: Any
stubs: Any
pb, stubs = grpc.protos_and_services("etcdserverpb/rpc.proto")  # type: ignore[attr-defined]
