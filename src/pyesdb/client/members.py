"""Learns the members of a cluster, so that a client survives a change of its machines."""

from pyesdb.client.address import Address
from pyesdb.wire.messages import Welcome


class ClusterMembers:
    """The members of a cluster, to which a client's links fail over when its address is outdated.

    An address with any other host, such as a load balancer, chooses the route on purpose. Without
    TLS, nothing would prove that a host still belongs to the cluster before it gets the token.
    """

    def __init__(self, address: Address) -> None:
        self.may_learn = address.tls and address.spread and not address.between_nodes
        self.hosts: tuple[tuple[str, int], ...] = ()
        self._address = address
        self._database = ""
        """The database whose members have once included all hosts of the address."""

    def is_detour(self, host: tuple[str, int]) -> bool:
        """Whether a host was only learned, although the address's first host is still a member."""
        return host not in self._address.hosts and self._address.hosts[0] in self.hosts

    def learn(self, welcome: Welcome) -> None:
        """On the event loop: record the members that a node has named."""
        is_known = welcome.database == self._database
        if self.may_learn and (is_known or set(welcome.members).issuperset(self._address.hosts)):
            self._database, self.hosts = welcome.database, welcome.members or self.hosts
        else:
            self._database, self.hosts = "", ()
