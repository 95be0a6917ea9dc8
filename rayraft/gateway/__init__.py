"""The gateway, which relays the frames of clients outside the Ray cluster to the nodes, and its client side.

Start with `server.py` for the gateway, or `connection.py` for a client. Nothing here imports Ray: `rayraft.ray.gateway`
finds the groups for a gateway.
"""

# The modules:
# - `server`, `relay`, `upstreams`: accepting clients, and forwarding their calls
# - `endpoints`, `connection`: a client's connection, which reconnects by itself
# - `dialing`: trying each address and token
# - `keepalive`: telling groups that a client process is alive
# - `handshake`, `protocol`: the wire format before and after authentication
# - `url`, `tokens`, `certificates`: addresses and credentials
