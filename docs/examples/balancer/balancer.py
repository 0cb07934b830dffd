#!/usr/bin/env python3
"""A load balancer for Rackferry: it evens out the processors that VMs keep busy.

It reads loads from a file or from a Prometheus, finds the host that is loaded most, and asks the
coordinator to move one of its VMs to a host that is loaded less. It does not ask again for a VM
that was rejected before the time that the answer names.

README.md beside this file says how to generate the messages and start it.
"""

from __future__ import annotations

import argparse
import json
import time
import urllib.parse
import urllib.request
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from rackferry.v1 import balance_pb2 as balance
from rackferry.v1 import balance_pb2_grpc, inventory_pb2_grpc
from rackferry.v1 import inventory_pb2 as inventory

# The name in the certificates of coordinators: they are reached by addresses that may change.
SERVER_NAME = "coordinator.rackferry.internal"
# The most targets that a move may name.
TARGETS = 100
# Seconds for one call, which may include the checks of a move.
TIMEOUT = 120
ATTEMPTS = 10

Loads = dict[str, float]


class Site(NamedTuple):
    """Hosts that take VMs, VMs that run, and the revision that both are of."""

    hosts: list[inventory.Host]
    vms: list[inventory.Vm]
    revision: str


class Coordinators:
    """Calls whichever coordinator leads."""

    def __init__(self, addresses: list[str], tls: Path | None) -> None:
        self.addresses = addresses
        self.tls = tls
        self.dial(addresses[0])

    def dial(self, address: str) -> None:
        if self.tls is None:
            channel = grpc.insecure_channel(address)
        else:
            credentials = grpc.ssl_channel_credentials(
                root_certificates=(self.tls / "ca.pem").read_bytes(),
                private_key=(self.tls / "key.pem").read_bytes(),
                certificate_chain=(self.tls / "cert.pem").read_bytes(),
            )
            options = [("grpc.ssl_target_name_override", SERVER_NAME)]
            channel = grpc.secure_channel(address, credentials, options)
        self.inventory = inventory_pb2_grpc.InventoryServiceStub(channel)
        self.balance = balance_pb2_grpc.BalanceServiceStub(channel)

    def call(self, call: Callable[[], Any]) -> Any:
        """Repeats a call at the leader. That is safe, because it keeps its request_id."""
        for attempt in range(1, ATTEMPTS + 1):
            try:
                return call()
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE:
                    raise
                why = error.details()
                leader = dict(error.trailing_metadata() or ()).get("rackferry-leader")
                if not leader:
                    time.sleep(1)
                self.dial(leader or self.addresses[attempt % len(self.addresses)])
        raise SystemExit(f"no coordinator leads, or none accepts the certificate: {why}")

    def pages(self, method: str, request: Any) -> list[Any]:
        pages: list[Any] = []
        while not pages or request.page_token:
            pages.append(self.call(lambda: getattr(self.inventory, method)(request, TIMEOUT)))
            request.page_token = pages[-1].next_page_token
        return pages

    def site(self) -> Site:
        pages = self.pages("ListHosts", inventory.ListHostsRequest())
        hosts = [host for page in pages for host in page.hosts]
        vms = [vm for page in self.pages("ListVms", inventory.ListVmsRequest()) for vm in page.vms]
        return Site(
            [host for host in hosts if host.connected and not host.cordoned],
            [vm for vm in vms if vm.condition == inventory.VM_CONDITION_RUNNING],
            pages[0].revision,
        )

    def submit(self, origin: str, move: balance.MoveWish, revision: str) -> balance.MoveBatch:
        """The coordinator takes the target that costs the links between racks least."""
        request = balance.SubmitMovesRequest(
            origin=origin, request_id=str(uuid.uuid4()), moves=[move], basis_revision=revision
        )
        return self.call(lambda: self.balance.SubmitMoves(request, TIMEOUT)).batch


def loads_of_file(path: Path) -> Loads:
    """A line for each VM: its name and the processors that it keeps busy."""
    lines = (line.split("#")[0].split() for line in path.read_text().splitlines())
    return {line[0]: float(line[1]) for line in lines if line}


def loads_of_prometheus(url: str, query: str, label: str) -> Loads:
    """The latest values of a query that has one series for each VM, named by a label."""
    address = f"{url.rstrip('/')}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    with urllib.request.urlopen(address, timeout=10) as answer:
        series = json.load(answer)["data"]["result"]
    return {one["metric"][label]: float(one["value"][1]) for one in series}


def choose(site: Site, loads: Loads, threshold: float, held: set[str]) -> balance.MoveWish | None:
    """The move that brings the most loaded host nearest to the mean."""
    busy = {host.name: 0.0 for host in site.hosts}
    for vm in site.vms:
        if vm.host in busy:
            busy[vm.host] += loads.get(vm.name, 0.0)
    if len(busy) < 2:
        return None
    order = sorted(busy, key=busy.__getitem__)
    most, mean = order[-1], sum(busy.values()) / len(busy)
    moves = []
    for vm in site.vms:
        part = loads.get(vm.name, 0.0)
        if vm.host != most or vm.migration_id or vm.name in held or part == 0.0:
            continue
        targets = [host for host in order if busy[most] - busy[host] - part >= threshold]
        if targets:
            moves.append((abs(busy[most] - part - mean), vm.name, targets[:TARGETS]))
    if not moves:
        return None
    _, name, targets = min(moves)
    return balance.MoveWish(vm=name, targets=targets)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Evens out the processors that VMs keep busy.")
    add = parser.add_argument
    add("--coordinator", default="127.0.0.1:7400", metavar="ADDR,...")
    add("--tls", type=Path, metavar="DIR", help="folder of an operator's certificate")
    add("--origin", default="example-balancer", help="name of this balancer")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--loads", type=Path, metavar="FILE", help="lines of VM and processors")
    source.add_argument("--prometheus", metavar="URL")
    add("--query", default="sum by (vm) (rate(vm_cpu_seconds_total[5m]))")
    add("--label", default="vm", help="label of the query's series that names the VM")
    add("--threshold", type=float, default=1.0, help="processors by which hosts may differ")
    add("--interval", type=float, default=60.0, metavar="SECONDS")
    add("--rounds", type=int, default=0, help="0 = for ever")
    return parser.parse_args()


def main() -> None:
    given = parse_arguments()
    coordinators = Coordinators(given.coordinator.split(","), given.tls)
    rejected_until: dict[str, float] = {}
    rounds = 0
    while given.rounds == 0 or rounds < given.rounds:
        if rounds > 0:
            time.sleep(given.interval)
        rounds += 1
        if given.loads:
            loads = loads_of_file(given.loads)
        else:
            loads = loads_of_prometheus(given.prometheus, given.query, given.label)
        site = coordinators.site()
        rejected_until = {vm: at for vm, at in rejected_until.items() if at > time.time()}
        wish = choose(site, loads, given.threshold, set(rejected_until))
        if wish is None:
            continue
        try:
            batch = coordinators.submit(given.origin, wish, site.revision)
        except grpc.RpcError as error:
            # After BASIS_CHANGED, for example, the next round reads the site again.
            print(f"{wish.vm}: {error.details()}", flush=True)
            continue
        move = batch.moves[0]
        if move.verdict == balance.MOVE_VERDICT_REJECTED:
            why = move.rejection
            reason = balance.RejectionReason.Name(why.reason).removeprefix("REJECTION_REASON_")
            rejected_until[wish.vm] = why.until_unix_ms / 1000 or time.time() + 2 * given.interval
            print(f"{wish.vm}: {reason}: {why.detail}", flush=True)
        else:
            # A batch in which nothing starts has no id.
            print(f"{wish.vm}: {batch.id or 'moves already'} to {move.target_host}", flush=True)


if __name__ == "__main__":
    main()
