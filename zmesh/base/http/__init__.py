"""HTTP clients for the external servers that a node can use. They need aiohttp, which is an optional dependency.

session.py      connections to etcd and Consul, with TLS and client certificates
etcd_client.py  a client of etcd, for strong keys and for discovery
"""
