"""Addresses for servers that start later, or that stop and start again."""

from nokv.local.cluster import free_ports


def free_addresses(count: int) -> list[str]:
    """Return distinct loopback addresses that no parallel test gets.

    A port that the kernel has chosen is not safe once it is closed, because any process may be given it next.
    """
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def free_address() -> str:
    return free_addresses(1)[0]
