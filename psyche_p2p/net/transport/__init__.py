"""Code shared by the bulk plane and the relay: TLS authentication, limits and addresses."""
