"""What the bulk plane and the relay share: TLS authentication, limits and addresses."""
