"""Homes behind real NAT routers, in network namespaces, for the tests of connectivity."""
