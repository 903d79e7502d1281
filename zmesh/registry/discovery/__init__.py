"""Discovery: finds addresses at which other nodes may answer.

A node needs the address of only one member, which then names all others. Addresses come from several *methods*: mDNS, a
DNS name, Consul, etcd, and the bootstrap addresses of the configuration. A discovered address proves nothing; only a
handshake proves which node answers. All methods have ``start``, ``stop`` and ``state``, and two callbacks: ``found``
for each address, and ``failed`` for a message to the user. If one method fails, the others continue.

- ``service``: ``Discovery``, which runs the configured methods and dials a few of the nodes that they find
- ``addresses``: this machine's own addresses, announcements, and bootstrap addresses
- ``mdns``: multicast DNS, on the local network
- ``dns``: the SRV or address records of a name
- ``catalogs``: service catalogs, which are servers that list nodes, and the catalog in etcd
- ``consul``: the catalog in Consul
"""
