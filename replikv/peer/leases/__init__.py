"""Key leases: the server that runs on the leader, and the client that runs on peers that hold leases."""
