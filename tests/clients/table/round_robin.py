"""Python's gRPC with the policy `round_robin`.

The arguments are the endpoints. It speaks the protocol of `Piped` in clients.py.
"""

import importlib
import os
import sys
import threading

# It is only on the path of this program, and has no types.
grpc = importlib.import_module("grpc")
# A PutRequest for the key "python", in protobuf's encoding.
REQUEST = b"\x0a\x06python"

channel = grpc.insecure_channel("ipv4:" + ",".join(sys.argv[1:]), [("grpc.lb_policy_name", "round_robin")])


def put() -> None:
    try:
        channel.unary_unary("/etcdserverpb.KV/Put")(REQUEST, timeout=8)
        os.write(1, b"ok\n")
    except grpc.RpcError as error:
        os.write(1, f"failed {error.code().name} {error.details()!r}\n".encode())


for _ in sys.stdin:
    threading.Thread(target=put).start()
