"""The Ray-specific part of the client: finding and calling nodes, and draining commands at exit."""
