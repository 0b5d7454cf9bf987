"""A fit in two NCCL processes on one GPU, which they share as if they were two machines.

NCCL refuses two processes of one host on a GPU, so each gets its own host name, and they talk over
the loopback interface. This tests the exchange, not its speed.

    python -m benchmarks.gpu.shared -- -m ptq4vm fit --config demo/biq.yaml
"""

import os
import subprocess
import sys

from lightning.fabric.plugins.environments.lightning import find_free_network_port

from benchmarks.common import make_parser


def main() -> int:
    """Run both processes; return 1 if one has failed."""
    parser = make_parser(__doc__)
    parser.add_argument("arguments", nargs="+", help="arguments of Python that run a fit")
    command = [sys.executable, *parser.parse_args().arguments]
    command += ["--trainer.num_nodes=2", "--trainer.devices=1"]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(find_free_network_port())}
    shared |= {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo"}
    processes = []
    for node in ("0", "1"):
        own = {"NODE_RANK": node, "NCCL_HOSTID": f"node{node}"}
        processes.append(subprocess.Popen(command, env=os.environ | shared | own))
    statuses = [process.wait() for process in processes]
    return int(any(statuses))


if __name__ == "__main__":
    sys.exit(main())
