"""The client: batches and numbers calls, finds the leader, and retries requests. It does not depend on Ray."""
