"""What every process needs: settings, errors, gRPC servers and channels, logs, clocks.

Every service imports this package before anything else.
"""

import os

# gRPC reads this variable at import. Otherwise its messages would be mixed with our logs on standard error.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# gRPC's own resolver waits for the name server even if /etc/hosts has the name. While that server was silent, members
# with host names elected no leader.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
# A program that runs as another user is started by a fork. gRPC would restart its threads in that child, and they now
# and then abort it when it closes their files before `exec`. No child of ours continues a parent's use of gRPC.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
