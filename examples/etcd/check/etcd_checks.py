#!/usr/bin/env python3
"""Checks the etcd module with a real etcd, etcdctl and kube-apiserver, all on loopback. `make etcd-check` runs this.

It needs benches/ on the PYTHONPATH. After a failure, the folder with the logs is kept.
"""

import argparse
import os
import shutil
import tempfile
from pathlib import Path

# gRPC reads this when it is imported. With its handlers for forks, a child can crash before it runs its program.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

from apiserver_check import check_apiserver
from comparison_check import Comparison, check_deepest_transaction
from etcd_clusters import CheckError, Cluster, EtcdCluster, ModuleCluster, report
from etcdctl_check import check_etcdctl

CHECKS = ["comparison", "etcdctl", "apiserver"]
# The ports of the real etcd and of kube-apiserver, after those of three hosts.
OTHER_PORT_OFFSET = 50


def find_program(name: str) -> Path:
    found = shutil.which(name)
    if found is None:
        raise SystemExit(f"{name} is not on the PATH; `make etcd-check` installs it")
    return Path(found).absolute()


def create_subject(options: argparse.Namespace, folder: Path, size: int) -> Cluster:
    if options.program is None:
        return EtcdCluster(find_program("etcd"), folder, options.base_port, size)
    return ModuleCluster(options.program.resolve(), folder, options.base_port, size, options.module)


def compare(options: argparse.Namespace, folder: Path, seed: int) -> None:
    with (
        create_subject(options, folder / "subject", 1) as subject,
        EtcdCluster(find_program("etcd"), folder / "etcd", options.base_port + OTHER_PORT_OFFSET, 1) as reference,
    ):
        subject.start()
        reference.start()
        counts = Comparison(subject.clients[1], reference.clients[1], seed).run(options.operations)
        check_deepest_transaction(subject.clients[1], reference.clients[1])
        report(f"seed {seed} agrees: " + ", ".join(f"{count} {what}" for what, count in sorted(counts.items())))


def run_check(check: str, options: argparse.Namespace, folder: Path) -> None:
    if check == "comparison":
        for seed in range(options.first_seed, options.first_seed + options.seeds):
            report(f"seed {seed}")
            compare(options, folder / str(seed), seed)
        return
    with create_subject(options, folder, 3) as cluster:
        cluster.start()
        if check == "etcdctl":
            check_etcdctl(cluster, find_program("etcdctl"), options.rounds)
        else:
            check_apiserver(cluster, find_program("kube-apiserver"), options.base_port + OTHER_PORT_OFFSET)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, nargs="?", help="`telegraft`; without it, a real etcd is checked")
    parser.add_argument("--module", type=Path, help="a component to check, in place of the program's example")
    parser.add_argument("--only", choices=CHECKS, nargs="+", default=CHECKS)
    parser.add_argument("--seeds", type=int, default=3, help="the number of comparisons")
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--operations", type=int, default=2000, help="the length of a comparison")
    parser.add_argument("--rounds", type=int, default=5, help="kills and swaps under etcdctl")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder for the hosts' data")
    parser.add_argument("--base-port", type=int, default=17400)
    options = parser.parse_args()

    options.data.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="etcd-check-", dir=options.data)).resolve()
    for check in options.only:
        print(f"{check}:", flush=True)
        try:
            run_check(check, options, folder / check)
        except CheckError as error:
            raise SystemExit(f"{check} has failed: {error}\nThe logs are in {folder / check}.") from error
    shutil.rmtree(folder)
    print("All checks have passed.")


if __name__ == "__main__":
    main()
