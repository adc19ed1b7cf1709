"""The ports of the nodes of a local cluster."""

import pytest

from kvorum._programs.local_cluster import _port_reservation, processes
from kvorum._programs.local_cluster.cluster_file import LocalClusterError
from kvorum._programs.local_cluster.local_node import choose_admin_addresses, choose_ports


def admin_ports(base_port: int) -> list[int]:
    addresses = choose_admin_addresses(choose_ports(3, base_port))
    return [int(address.removeprefix("127.0.0.1:")) for address in addresses]


def test_the_base_port_determines_the_admin_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(_port_reservation.VARIABLE, raising=False)
    monkeypatch.setattr(processes, "is_port_free", lambda _, port: port != 7282)
    assert admin_ports(7101) == [7181, 7182, 7183]
    first, taken, third = admin_ports(7201)
    assert (first, third) == (7281, 7283)
    assert all(port in processes.FREE_PORTS for port in (taken, *admin_ports(65_533)))


def test_a_base_port_without_room_for_all_nodes_is_refused() -> None:
    with pytest.raises(LocalClusterError, match="choose a lower --base-port"):
        choose_ports(3, 65_534)
